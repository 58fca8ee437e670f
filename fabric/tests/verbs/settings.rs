//! RDMA settings, and the fallback to TCP.

use crate::endpoints::{
    ECHO, EchoService, EndpointPair, ask, carriers, eventually, frames, peer, run, wait_for_rdma,
};
use fabric::{ClusterKey, Config, Endpoint, Message, Priority, Provider, RdmaSettings, Security};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

async fn bind(node: u32, ip: IpAddr, security: Security, rdma: &RdmaSettings) -> Endpoint {
    let mut config = Config::new(peer(node), SocketAddr::new(ip, 0), ClusterKey::from_bytes([7; 32]), "blue");
    config.security = security;
    let endpoint = Endpoint::bind_with_rdma(config, rdma).await.unwrap();
    endpoint.serve(ECHO, Arc::new(EchoService));
    endpoint
}

async fn assert_tcp(from: &Endpoint, to: &Endpoint, reason: &str) {
    from.set_address(peer(2), to.address());
    let mut last = String::new();
    eventually(reason, async || {
        ask(from, Priority::Data, Message::default()).await.unwrap();
        let status = format!("{:?}", from.rdma_status());
        if status != last {
            println!("{status}");
        }
        last = status;
        last.contains(reason)
    })
    .await;
    assert_eq!((carriers(from), frames(from, Provider::Verbs)), (vec![Provider::Tcp], (0, 0)));
}

#[test]
fn encryption_means_tcp_unless_both_ends_allow_encrypted_rdma() {
    run(1, async |EndpointPair { near, far, rails }: EndpointPair| {
        let encrypted =
            async |node| bind(node, rails[0][0], Security::Encrypted, &RdmaSettings::default()).await;
        assert_tcp(&encrypted(3).await, &far, "encrypted RDMA is off").await;
        assert_tcp(&near, &encrypted(2).await, "the peer offers no RDMA").await;
        let willing = async |node| bind(node, rails[0][0], Security::Encrypted, &encrypting()).await;
        assert_tcp(&willing(4).await, &far, "on both nodes").await;
        assert_tcp(&near, &willing(2).await, "on both nodes").await;
    });
}

fn encrypting() -> RdmaSettings {
    let mut rdma = RdmaSettings::default();
    rdma.encrypted = true;
    rdma
}

#[test]
fn encryption_at_either_end_moves_regions_over_rdma_without_one_sided_operations() {
    use Security::{Authenticated, Encrypted};
    run(1, async |EndpointPair { rails, .. }: EndpointPair| {
        for (ours, theirs) in [(Encrypted, Encrypted), (Encrypted, Authenticated), (Authenticated, Encrypted)]
        {
            let near = bind(1, rails[0][0], ours, &encrypting()).await;
            let far = bind(2, rails[0][1], theirs, &encrypting()).await;
            near.set_address(peer(2), far.address());
            wait_for_rdma(&near).await;
            let bytes: Vec<u8> = (0..700_001).map(|at| (at % 251) as u8).collect();
            let [from, into, there] = [&near, &near, &far].map(|end| end.register(bytes.len()).unwrap());
            from.span().fill(&bytes);
            let key = there.grant(peer(1), fabric::Rights::ALL).unwrap();
            let (over_tcp, timeout) = (frames(&near, Provider::Tcp), std::time::Duration::from_secs(60));
            near.write(&key, 0, &[from.span()], timeout).await.unwrap();
            near.read(&key, 0, &[into.span()], timeout).await.unwrap();
            let mut back = vec![0; bytes.len()];
            into.span().copy_to(&mut back);
            assert!(back == bytes);
            assert!(frames(&near, Provider::Tcp).0 <= over_tcp.0);
            let status = near.rdma_status();
            assert_eq!((status.read_bytes, status.write_bytes, status.registrations), (0, 0, 0));
            assert_eq!(far.rdma_status().registrations, u64::from(theirs == Authenticated));
        }
    });
}

#[test]
fn a_configured_port_serves_an_address_of_another_network() {
    run(1, async |EndpointPair { near, far, .. }: EndpointPair| {
        let on_loopback = async |node, like: &Endpoint| {
            let mut rdma = RdmaSettings::default();
            rdma.devices = vec![like.rdma_status().ports[0].1.clone()];
            (rdma.pkey, rdma.service_level, rdma.traffic_class) = (Some(0x7fff), 3, 106);
            bind(node, [127, 0, 0, 1].into(), Security::Authenticated, &rdma).await
        };
        let (client, server) = (on_loopback(1, &near).await, on_loopback(2, &far).await);
        client.set_address(peer(2), server.address());
        wait_for_rdma(&client).await;
        assert_eq!(client.rdma_status().fallbacks, []);
        assert_eq!([&client, &near].map(|end| end.rdma_details().best_effort_ports.len()), [0, 1]);
    });
}

#[test]
fn wrong_settings_fall_back_to_tcp_with_the_reason() {
    run(1, async |EndpointPair { near, far, rails }: EndpointPair| {
        let with =
            async |node, rdma: &RdmaSettings| bind(node, rails[0][0], Security::Authenticated, rdma).await;
        let mut rdma = RdmaSettings::default();
        rdma.pkey = Some(0x1234);
        assert_tcp(&with(3, &rdma).await, &far, "not a member of partition 0x1234").await;
        assert_tcp(&near, &with(2, &rdma).await, "not a member of partition 0x1234").await;
        rdma.devices = vec!["absent0:1".parse().unwrap()];
        assert_tcp(&with(4, &rdma).await, &far, "absent0:1 is no InfiniBand or RoCEv2 port").await;
    });
}

/// Sets the MTU of the switch port of node 2, until dropped.
struct SwitchMtuGuard;

impl SwitchMtuGuard {
    fn set(bytes: &str) {
        let status = std::process::Command::new("ip").args(["link", "set", "p2a", "mtu", bytes]).status();
        assert!(status.unwrap().success());
    }
}

impl Drop for SwitchMtuGuard {
    fn drop(&mut self) {
        Self::set("4200");
    }
}

#[test]
#[ignore = "long"]
fn a_switch_with_a_smaller_mtu_means_tcp() {
    run(1, async |EndpointPair { near, far, .. }: EndpointPair| {
        if std::env::var_os("SSI_VERBS_VM").is_none() {
            return println!("skipped: needs the switch of the virtual machine");
        }
        let _restore = SwitchMtuGuard;
        SwitchMtuGuard::set("1500");
        assert_tcp(&near, &far, "MTU of 4096 bytes").await;
    });
}

#[test]
fn a_small_memlock_limit_is_named() {
    use rustix::process::{Resource, getrlimit};
    run(1, async |EndpointPair { near, far, .. }: EndpointPair| {
        if getrlimit(Resource::Memlock).current == Some(1 << 20) {
            return assert_tcp(&near, &far, "the memlock limit is 1024 KiB").await;
        }
        // Rerun the test in a child: the memlock limit is process-wide, and root is exempt unless it gives up CAP_IPC_LOCK.
        let mut limited = std::process::Command::new("prlimit");
        limited.arg("--memlock=1048576");
        if rustix::process::geteuid().is_root() {
            limited.args(["setpriv", "--bounding-set=-ipc_lock"]);
        }
        let ran = limited.arg(std::env::current_exe().unwrap()).arg("a_small_memlock").output().unwrap();
        assert!(String::from_utf8_lossy(&ran.stdout).contains("ok. 1 passed"), "{ran:?}");
    });
}
