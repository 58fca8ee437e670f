//! The state transitions of a queue pair: connecting it, and moving it to the error state.
//!
//! The state lives in the device. Invariant: a queue pair goes `Made`, `Receiving`, `Connected`, `Failed` (INIT, RTR, RTS, ERR),
//! never back. Both ends agree on the MTU and on outstanding reads, because each takes the lesser of its own and the peer's.
#![allow(unsafe_code)]

use super::ffi::{self, AhAttr, Gid, QpAttr, QpInitAttr};
use super::memory::RemoteAccess;
use super::port::{Mtu, PortAddress, PortStatus};
use super::queue_pair::{PACKET_MASK, QueuePair, QueuePairConfig, RawQueuePair};
use super::{AtomicScope, Device, Error};

/// The hop limit of packets.
const HOPS_MAX: u8 = 64;

/// What the peer needs to connect to a queue pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueuePairAddress {
    /// The queue pair number (QPN).
    pub number: u32,
    /// The initial packet sequence number (PSN).
    pub first_packet: u32,
    /// The port's global identifier (GID).
    pub gid: [u8; 16],
    /// The port's local identifier (LID) on InfiniBand; 0 on Ethernet.
    pub lid: u16,
    /// The port's active MTU.
    pub mtu: Mtu,
    /// Concurrent reads and atomics that the queue pair serves.
    pub reads_served: u8,
}

/// The state of a queue pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuePairState {
    /// Created but not connected (RESET or INIT).
    Made,
    /// Ready to receive (RTR).
    Receiving,
    /// Ready to send (RTS).
    Connected,
    /// The error state, which is final: all requests are flushed.
    Failed,
}

impl QueuePairAddress {
    pub(super) fn of(
        number: u32,
        own: &PortAddress,
        port: &PortStatus,
        config: &QueuePairConfig,
        device: &Device,
    ) -> Self {
        Self {
            number,
            first_packet: config.first_packet,
            gid: own.gid,
            lid: port.lid,
            mtu: port.mtu,
            reads_served: config.reads.min(device.limits().reads_served),
        }
    }
}

impl QueuePair {
    /// Connects to the peer's queue pair, which must connect to this one too. Requests may be posted once both have.
    ///
    /// # Errors
    /// `Device` if the peer's address cannot be reached from this port, or the pair is already connected.
    pub fn connect(&self, peer: &QueuePairAddress) -> Result<(), Error> {
        self.begin_receiving(peer)?;
        self.begin_sending(peer)
    }

    /// Moves the queue pair to the error state: outstanding and later requests complete as `Flushed`, and the peer notices at its
    /// next request. Poll the completions before dropping the pair, or those of received messages (and their slots) are lost.
    ///
    /// # Errors
    /// `Device` if the device is gone.
    pub fn fail(&self) -> Result<(), Error> {
        self.raw.fail()
    }

    /// Queries the queue pair's state from the device.
    ///
    /// # Errors
    /// `Device` if the device is gone.
    pub fn state(&self) -> Result<QueuePairState, Error> {
        let mut attr = empty_attr();
        // SAFETY: only pointers and integers, for which zero is valid.
        let mut init: QpInitAttr = unsafe { std::mem::zeroed() };
        // SAFETY: a live queue pair and structures of the header's sizes.
        let status = unsafe {
            (self.device().library().query_qp)(self.raw.as_ptr(), &mut attr, ffi::QP_STATE, &mut init)
        };
        self.device().outcome(status, "read the state of a queue pair")?;
        Ok(match attr.qp_state {
            ffi::QPS_RESET | ffi::QPS_INIT => QueuePairState::Made,
            ffi::QPS_RTR => QueuePairState::Receiving,
            ffi::QPS_RTS => QueuePairState::Connected,
            _ => QueuePairState::Failed,
        })
    }

    pub(super) fn initialise(&self) -> Result<(), Error> {
        let atomic = self.device().limits().atomics != AtomicScope::None;
        let access = RemoteAccess { atomic, ..RemoteAccess::READ_WRITE };
        let attr = QpAttr {
            qp_state: ffi::QPS_INIT,
            qp_access_flags: access.flags(),
            port_num: self.own.port,
            pkey_index: self.config.pkey_index,
            ..empty_attr()
        };
        let mask = ffi::QP_STATE | ffi::QP_PKEY_INDEX | ffi::QP_PORT | ffi::QP_ACCESS_FLAGS;
        self.raw.modify(attr, mask, "prepare a queue pair")
    }

    fn begin_receiving(&self, peer: &QueuePairAddress) -> Result<(), Error> {
        let attr = QpAttr {
            qp_state: ffi::QPS_RTR,
            path_mtu: u32::from(self.coordinates.mtu.min(peer.mtu).code()),
            dest_qp_num: peer.number,
            rq_psn: peer.first_packet & PACKET_MASK,
            max_dest_rd_atomic: self.coordinates.reads_served,
            // Code 12: a peer that finds no receive buffer tries again after 0.64 ms.
            min_rnr_timer: 12,
            ah_attr: AhAttr {
                dgid: Gid(peer.gid),
                sgid_index: self.own.index,
                hop_limit: HOPS_MAX,
                dlid: peer.lid,
                sl: self.config.service_level,
                traffic_class: self.config.traffic_class,
                // RoCE needs the global route header, and so does InfiniBand if either end is a virtual function
                // (IBV_QPF_GRH_REQUIRED). It is valid everywhere and costs 40 bytes a packet.
                is_global: 1,
                port_num: self.own.port,
                ..empty_attr().ah_attr
            },
            ..empty_attr()
        };
        let mask = ffi::QP_STATE
            | ffi::QP_AV
            | ffi::QP_PATH_MTU
            | ffi::QP_DEST_QPN
            | ffi::QP_RQ_PSN
            | ffi::QP_MAX_DEST_RD_ATOMIC
            | ffi::QP_MIN_RNR_TIMER;
        self.raw.modify(attr, mask, "connect a queue pair to its peer's address")
    }

    fn begin_sending(&self, peer: &QueuePairAddress) -> Result<(), Error> {
        let sent = self.config.reads.min(self.device().limits().reads_sent);
        let attr = QpAttr {
            qp_state: ffi::QPS_RTS,
            sq_psn: self.coordinates.first_packet,
            timeout: self.config.timeout_power,
            retry_cnt: self.config.retries,
            rnr_retry: self.config.not_ready_retries,
            max_rd_atomic: sent.min(peer.reads_served),
            ..empty_attr()
        };
        let mask = ffi::QP_STATE
            | ffi::QP_TIMEOUT
            | ffi::QP_RETRY_CNT
            | ffi::QP_RNR_RETRY
            | ffi::QP_SQ_PSN
            | ffi::QP_MAX_QP_RD_ATOMIC;
        self.raw.modify(attr, mask, "let a queue pair send")
    }
}

impl RawQueuePair {
    pub(super) fn fail(&self) -> Result<(), Error> {
        let attr = QpAttr { qp_state: ffi::QPS_ERR, ..empty_attr() };
        self.modify(attr, ffi::QP_STATE, "end a connection")
    }

    fn modify(&self, mut attr: QpAttr, mask: i32, action: &'static str) -> Result<(), Error> {
        // SAFETY: a live queue pair and a structure of the header's size, of which the masked fields are set.
        let status = unsafe { (self.device().library().modify_qp)(self.as_ptr(), &mut attr, mask) };
        self.device().outcome(status, action)
    }
}

fn empty_attr() -> QpAttr {
    // SAFETY: only integers, for which zero is valid.
    unsafe { std::mem::zeroed() }
}
