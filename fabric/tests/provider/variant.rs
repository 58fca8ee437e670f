//! The test variants: each is a transport and a way of driving the endpoints.
//!
//! Invariant: the tests of a variant that this machine cannot run are skipped with the reason.

use fabric::verbs::Device;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// A transport and a way of driving the endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransportVariant {
    Tcp,
    TcpAuthenticated,
    TcpIpv6,
    /// Encrypted TCP on two threads, configured with `IoBackend::Uring`, which selects epoll.
    TcpUring,
    Shm,
    /// RDMA devices.
    Verbs,
    /// RDMA devices, encrypted.
    EncryptedVerbs,
    /// RDMA devices; a thread of its own drives each endpoint.
    DrivenVerbs,
    /// TCP; a thread of its own drives each endpoint.
    Driven,
    /// Shared memory; a thread of its own drives each endpoint.
    DrivenShm,
}

impl TransportVariant {
    pub fn named(name: &str) -> TransportVariant {
        match name {
            "tcp" => TransportVariant::Tcp,
            "tcp_authenticated" => TransportVariant::TcpAuthenticated,
            "tcp_ipv6" => TransportVariant::TcpIpv6,
            "tcp_uring" => TransportVariant::TcpUring,
            "shm" => TransportVariant::Shm,
            "verbs" => TransportVariant::Verbs,
            "verbs_encrypted" => TransportVariant::EncryptedVerbs,
            "driven_verbs" => TransportVariant::DrivenVerbs,
            "driven" => TransportVariant::Driven,
            "driven_shm" => TransportVariant::DrivenShm,
            other => panic!("there is no ground {other}"),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            TransportVariant::Tcp => "tcp",
            TransportVariant::TcpAuthenticated => "tcp_authenticated",
            TransportVariant::TcpIpv6 => "tcp_ipv6",
            TransportVariant::TcpUring => "tcp_uring",
            TransportVariant::Shm => "shm",
            TransportVariant::Verbs => "verbs",
            TransportVariant::EncryptedVerbs => "verbs_encrypted",
            TransportVariant::DrivenVerbs => "driven_verbs",
            TransportVariant::Driven => "driven",
            TransportVariant::DrivenShm => "driven_shm",
        }
    }

    pub fn is_shm(self) -> bool {
        matches!(self, TransportVariant::Shm | TransportVariant::DrivenShm)
    }

    pub fn is_driven(self) -> bool {
        matches!(self, TransportVariant::Driven | TransportVariant::DrivenShm | TransportVariant::DrivenVerbs)
    }

    pub fn is_verbs(self) -> bool {
        matches!(
            self,
            TransportVariant::Verbs | TransportVariant::EncryptedVerbs | TransportVariant::DrivenVerbs
        )
    }

    /// Where the endpoint of a node listens.
    pub fn listen(self, node: u32) -> SocketAddr {
        match self {
            TransportVariant::Verbs | TransportVariant::EncryptedVerbs | TransportVariant::DrivenVerbs => {
                let all = rdma_addresses();
                let ip = all[(node as usize).saturating_sub(1) % all.len()];
                SocketAddr::new(ip, 0)
            }
            TransportVariant::TcpIpv6 => SocketAddr::from(([0, 0, 0, 0, 0, 0, 0, 1], 0)),
            _ => SocketAddr::from(([127, 0, 0, 1], 0)),
        }
    }

    /// Why this machine cannot run the variant, if so.
    pub fn missing(self) -> Option<&'static str> {
        if self.is_verbs() && rdma_addresses().is_empty() {
            assert!(std::env::var_os("SSI_VERBS_VM").is_none(), "the virtual machine has RDMA devices");
            return Some("this machine has no RDMA device");
        }
        let bound = std::net::TcpListener::bind(self.listen(1));
        bound.is_err().then_some("this machine has no such loopback address")
    }
}

/// The addresses of this machine's RDMA devices in one network.
fn rdma_addresses() -> Vec<IpAddr> {
    let names = Device::names().unwrap_or_default();
    let devices: Vec<_> = names.iter().filter_map(|name| Device::open(name).ok()).collect();
    let all = devices.iter().filter_map(|device| device.addresses().ok()).flatten();
    let mut ips: Vec<Ipv4Addr> = all
        .filter_map(|address| match address.ip() {
            Some(IpAddr::V4(ip)) => Some(ip),
            _ => None,
        })
        .collect();
    ips.sort_unstable();
    ips.dedup();
    let network = ips.first().map(|ip| ip.to_bits() >> 8);
    ips.into_iter().filter(|ip| Some(ip.to_bits() >> 8) == network).map(IpAddr::V4).collect()
}
