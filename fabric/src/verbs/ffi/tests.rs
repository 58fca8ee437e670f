//! Checks the bindings against rdma-core's header. Each size, offset and constant becomes a static assertion for the C compiler.

use super::*;
use std::io::Write;
use std::mem::offset_of;
use std::path::Path;
use std::process::{Command, Stdio};

const HEADER: &str = "/usr/include/infiniband/verbs.h";

/// C conditions on a structure's size, and on the offset and size of each field. `==` is for a complete structure and `<=` for
/// a prefix of one. A field's C name follows `=` if it differs.
macro_rules! layout {
    ($rust:ident $relation:tt $c:literal: $($field:ident $(= $member:literal)?),*) => {
        vec![
            format!("{} {} sizeof({})", size_of::<$rust>(), stringify!($relation), $c),
            format!("{} == _Alignof({})", align_of::<$rust>(), $c),
            $(member(
                $c,
                [$($member,)? stringify!($field)][0],
                offset_of!($rust, $field),
                field_size(|value: &$rust| &value.$field),
            )),*
        ]
    };
}

/// C conditions on constants, whose names in the header start with `IBV_`.
macro_rules! constants {
    ($($name:ident)*) => { vec![$(format!("{} == IBV_{}", $name, stringify!($name))),*] };
}

fn field_size<S, F>(_: fn(&S) -> &F) -> usize {
    size_of::<F>()
}

fn member(c_type: &str, name: &str, offset: usize, size: usize) -> String {
    format!("{offset} == offsetof({c_type}, {name}) && {size} == sizeof((({c_type} *)0)->{name})")
}

fn structures() -> Vec<Vec<String>> {
    let target =
        |name, offset, size| member("struct ibv_send_wr", name, offset_of!(SendWr, target) + offset, size);
    vec![
        layout!(DeviceEntry <= "struct ibv_device": node_type, transport_type, name),
        layout!(ContextOps == "struct ibv_context_ops": poll_cq, req_notify_cq, post_srq_recv, post_send,
            post_recv),
        layout!(Context <= "struct ibv_context": device, ops, cmd_fd, async_fd, num_comp_vectors),
        layout!(Pd <= "struct ibv_pd": context),
        layout!(Mr == "struct ibv_mr": context, pd, addr, length, handle, lkey, rkey),
        layout!(CompChannel <= "struct ibv_comp_channel": context, fd),
        layout!(Cq <= "struct ibv_cq": context),
        layout!(Srq <= "struct ibv_srq": context),
        layout!(Qp <= "struct ibv_qp": context, qp_num),
        layout!(DeviceAttr == "struct ibv_device_attr": max_mr_size, page_size_cap, max_qp, max_qp_wr,
            device_cap_flags, max_sge, max_sge_rd, max_cq, max_cqe, max_mr, max_pd, max_qp_rd_atom,
            max_qp_init_rd_atom, max_ee_init_rd_atom, atomic_cap, max_mw, max_srq, max_srq_wr, max_srq_sge,
            max_pkeys, local_ca_ack_delay, phys_port_cnt),
        // Newer headers append fields, which the exported `ibv_query_port` does not write.
        layout!(PortAttr <= "struct ibv_port_attr": state, max_mtu, active_mtu, gid_tbl_len, port_cap_flags,
            max_msg_sz, pkey_tbl_len, lid, link_layer, port_cap_flags2),
        layout!(GidEntry == "struct ibv_gid_entry": gid, gid_index, port_num, gid_type, ndev_ifindex),
        layout!(Gid == "union ibv_gid":),
        layout!(QpCap == "struct ibv_qp_cap": max_send_wr, max_recv_wr, max_send_sge, max_recv_sge,
            max_inline_data),
        layout!(QpInitAttr == "struct ibv_qp_init_attr": qp_context, send_cq, recv_cq, srq, cap, qp_type,
            sq_sig_all),
        layout!(AhAttr == "struct ibv_ah_attr": dgid = "grh.dgid", flow_label = "grh.flow_label",
            sgid_index = "grh.sgid_index", hop_limit = "grh.hop_limit", traffic_class = "grh.traffic_class",
            dlid, sl, src_path_bits, static_rate, is_global, port_num),
        layout!(QpAttr == "struct ibv_qp_attr": qp_state, cur_qp_state, path_mtu, path_mig_state, qkey,
            rq_psn, sq_psn, dest_qp_num, qp_access_flags, cap, ah_attr, alt_ah_attr, pkey_index,
            alt_pkey_index, en_sqd_async_notify, sq_draining, max_rd_atomic, max_dest_rd_atomic,
            min_rnr_timer, port_num, timeout, retry_cnt, rnr_retry, alt_port_num, alt_timeout, rate_limit),
        layout!(SrqInitAttr == "struct ibv_srq_init_attr": srq_context, max_wr = "attr.max_wr",
            max_sge = "attr.max_sge", srq_limit = "attr.srq_limit"),
        layout!(Sge == "struct ibv_sge": addr, length, lkey),
        layout!(SendWr == "struct ibv_send_wr": wr_id, next, sg_list, num_sge, opcode, send_flags, imm_data,
            target = "wr", xrc_srqn = "qp_type.xrc.remote_srqn"),
        layout!(RecvWr == "struct ibv_recv_wr": wr_id, next, sg_list, num_sge),
        layout!(Wc == "struct ibv_wc": wr_id, status, opcode, vendor_err, byte_len, imm_data, qp_num, src_qp,
            wc_flags),
        layout!(AsyncEvent == "struct ibv_async_event": element, event_type),
        // `SendWrRemote` must match both the `rdma` and the `atomic` member of the `wr` union in `struct ibv_send_wr`.
        vec![
            target(
                "wr.rdma.remote_addr",
                offset_of!(SendWrRemote, remote_addr),
                size_of_val(&SendWrRemote::NONE.remote_addr),
            ),
            target(
                "wr.rdma.rkey",
                offset_of!(SendWrRemote, second),
                size_of_val(&SendWrRemote::NONE.second[0]),
            ),
            target(
                "wr.atomic.remote_addr",
                offset_of!(SendWrRemote, remote_addr),
                size_of_val(&SendWrRemote::NONE.remote_addr),
            ),
            target(
                "wr.atomic.compare_add",
                offset_of!(SendWrRemote, second),
                size_of_val(&SendWrRemote::NONE.second),
            ),
            target("wr.atomic.swap", offset_of!(SendWrRemote, swap), size_of_val(&SendWrRemote::NONE.swap)),
            target("wr.atomic.rkey", offset_of!(SendWrRemote, rkey), size_of_val(&SendWrRemote::NONE.rkey)),
        ],
    ]
}

fn constants() -> Vec<String> {
    constants! {
        SYSFS_NAME_MAX ATOMIC_NONE ATOMIC_GLOB PORT_ACTIVE LINK_LAYER_ETHERNET GID_TYPE_IB GID_TYPE_ROCE_V1
        GID_TYPE_ROCE_V2 QPT_RC QP_STATE QP_ACCESS_FLAGS QP_PKEY_INDEX QP_PORT QP_AV QP_PATH_MTU QP_TIMEOUT
        QP_RETRY_CNT QP_RNR_RETRY QP_RQ_PSN QP_MAX_QP_RD_ATOMIC QP_MIN_RNR_TIMER QP_SQ_PSN
        QP_MAX_DEST_RD_ATOMIC QP_DEST_QPN QPS_RESET QPS_INIT QPS_RTR QPS_RTS QPS_ERR WR_RDMA_WRITE
        WR_RDMA_WRITE_WITH_IMM WR_SEND WR_SEND_WITH_IMM WR_RDMA_READ WR_ATOMIC_CMP_AND_SWP
        WR_ATOMIC_FETCH_AND_ADD SEND_FENCE SEND_SIGNALED SEND_INLINE WC_RECV_RDMA_WITH_IMM WC_WITH_IMM
        EVENT_CQ_ERR EVENT_QP_FATAL EVENT_QP_REQ_ERR EVENT_QP_ACCESS_ERR EVENT_DEVICE_FATAL EVENT_PORT_ACTIVE
        EVENT_PORT_ERR EVENT_LID_CHANGE EVENT_SRQ_ERR EVENT_QP_LAST_WQE_REACHED EVENT_GID_CHANGE
        ACCESS_LOCAL_WRITE ACCESS_REMOTE_WRITE ACCESS_REMOTE_READ ACCESS_REMOTE_ATOMIC ACCESS_RELAXED_ORDERING
    }
}

#[test]
fn the_bindings_match_the_header() {
    if !Path::new(HEADER).exists() {
        println!("skipped: {HEADER} is not there (package libibverbs-dev)");
        return;
    }
    let mut source = format!("#include <stddef.h>\n#include \"{HEADER}\"\n");
    for condition in structures().into_iter().flatten().chain(constants()) {
        source += &format!("_Static_assert({condition}, \"{condition}\");\n");
    }
    let mut compiler = Command::new("cc")
        .args(["-fsyntax-only", "-xc", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("cannot run cc");
    compiler.stdin.take().unwrap().write_all(source.as_bytes()).unwrap();
    assert!(compiler.wait().unwrap().success(), "ffi.rs differs from {HEADER}: see the compiler's errors");
}

#[test]
fn every_structure_and_constant_is_checked() {
    let count = |start| include_str!("../ffi.rs").lines().filter(|line| line.starts_with(start)).count();
    assert_eq!(structures().len(), count("pub struct "), "add the new structure to `structures`");
    assert_eq!(constants().len(), count("pub const "), "add the new constant to `constants`");
}

#[test]
fn an_atomic_target_holds_its_operand_in_native_byte_order() {
    let target = SendWrRemote::atomic(1, 2, 0x0123_4567_89ab_cdef, 3);
    let both = [target.second[0].to_ne_bytes(), target.second[1].to_ne_bytes()].concat();
    assert_eq!(both, 0x0123_4567_89ab_cdef_u64.to_ne_bytes());
}
