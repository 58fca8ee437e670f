//! Ports that appear after the endpoint has started.

use crate::endpoints::{EndpointPair, ask, carriers, endpoint, peer, run, wait_for_rdma};
use fabric::{Message, Priority, Provider};
use std::net::IpAddr;

fn shell(script: &str) -> bool {
    std::process::Command::new("sh").args(["-ec", script]).status().expect("there is a shell").success()
}

/// An IP address that a test moves from loopback to an RDMA device's interface. Dropping this removes it from both.
struct TemporaryAddress {
    ip: IpAddr,
    interface: String,
}

impl Drop for TemporaryAddress {
    fn drop(&mut self) {
        shell(&format!(
            "for dev in lo {}; do ip address flush dev $dev to {}/32; done",
            self.interface, self.ip
        ));
    }
}

#[test]
fn a_port_that_appears_late_at_either_end_is_used() {
    if std::env::var_os("SSI_VERBS_VM").is_none() {
        return println!("skipped: no address may be added here");
    }
    run(1, async |EndpointPair { rails, .. }: EndpointPair| {
        for column in [0, 1] {
            let IpAddr::V4(own) = rails[0][column] else { unreachable!("rails are IPv4") };
            let interfaces = if_addrs::get_if_addrs().unwrap();
            let interface = interfaces.into_iter().find(|interface| interface.ip() == own).unwrap().name;
            let late =
                TemporaryAddress { ip: std::net::Ipv4Addr::from_bits(own.to_bits() + 200).into(), interface };
            assert!(shell(&format!("ip address add {}/32 dev lo", late.ip)));
            let mut rails = rails.clone();
            rails[0][column] = late.ip;
            let (near, far) = (endpoint(1, &rails, 0).await, endpoint(2, &rails, 1).await);
            near.set_address(peer(2), far.address());
            ask(&near, Priority::Data, Message::default()).await.unwrap();
            let status = || [&near, &far][column].rdma_status();
            assert!(carriers(&near).iter().all(|provider| *provider == Provider::Tcp));
            assert_eq!((status().ports.len(), status().problems.len()), (0, 1));

            assert!(shell(&format!(
                "ip address add {0}/32 dev {1}; ip address del {0}/32 dev lo",
                late.ip, late.interface
            )));
            wait_for_rdma(&near).await;
            assert_eq!((status().ports.len(), status().problems.len()), (1, 0));
            near.close().await;
            far.close().await;
        }
    });
}
