//! A job's private network: one VXLAN device in each container, with static entries for all the others.
//!
//! A container keeps its address for the life of the job. Only the forwarding entries tell on which node it runs.

use crate::image::{Error, ErrorContext};
use crate::procfs::LOCAL_PROC;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, sockopt};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

/// The UDP port of all jobs' VXLAN devices.
const PORT: u16 = 7_103;
const DEVICE: &str = "eth0";
/// The device's index is the same in every run, because UCX keeps the routes by it. It fits a library's 16-bit field,
/// and is unlikely to be taken outside, where older kernels look too.
const DEVICE_INDEX: u32 = 32_000;
const SUBNET: Ipv4Addr = Ipv4Addr::new(10, 255, 0, 0);
const PREFIX_BITS: u8 = 16;
const LOOPBACK_INDEX: u32 = 1;
/// For a job on one node, and where the route to a node is unknown.
const USUAL_MTU: u32 = 1_500;
/// The outer UDP and VXLAN headers, and the inner Ethernet header.
const OVERHEAD_BYTES: u32 = 30;

const NEW: u16 = (libc::NLM_F_CREATE | libc::NLM_F_EXCL) as u16;
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const NDA_VNI: u16 = 7;

/// The containers of one run of a job.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Network {
    /// The VXLAN id of the first container; the others follow. Each run has new ones, so it gets no packets of an
    /// earlier run.
    #[prost(uint32, tag = "1")]
    pub first_id: u32,
    /// The containers, in their order.
    #[prost(message, repeated, tag = "2")]
    pub members: Vec<Member>,
}

/// One container of a [`Network`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Member {
    /// Its host name, which is that of the node on which it first ran.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The IP address of the node on which it runs now.
    #[prost(string, tag = "2")]
    pub node_address: String,
}

fn address(member: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(SUBNET.to_bits() + member as u32 + 1)
}

pub(super) fn member_at(address: Ipv4Addr) -> Option<usize> {
    address.to_bits().checked_sub(SUBNET.to_bits() + 1).map(|member| member as usize)
}

fn mac_address(member: usize) -> Vec<u8> {
    [&[0x02, 0x53][..], &address(member).octets()].concat()
}

fn attribute(kind: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + payload.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), payload].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// A `struct ifinfomsg` that sets `flags`.
fn link_header(index: u32, flags: u32) -> Vec<u8> {
    [0, index, flags, flags].map(u32::to_ne_bytes).concat()
}

/// A `struct ndmsg` of a permanent entry.
fn neighbour_header(family: i32, index: u32, flags: u8) -> Vec<u8> {
    [&[family as u8, 0, 0, 0][..], &index.to_ne_bytes(), &libc::NUD_PERMANENT.to_ne_bytes(), &[flags, 0]]
        .concat()
}

/// An rtnetlink(7) socket, which stays with the namespace in which it was opened.
struct Routing(OwnedFd);

impl Routing {
    fn open() -> io::Result<Routing> {
        Ok(Routing(net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?))
    }

    fn request(&self, kind: u16, flags: u16, parts: &[Vec<u8>]) -> io::Result<()> {
        let (body, flags) = (parts.concat(), flags | (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16);
        let length = (16 + body.len() as u32).to_ne_bytes();
        let message = [&length[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &body].concat();
        net::send(&self.0, &message, SendFlags::empty())?;
        let mut reply = [0; 1_024];
        net::recv(&self.0, &mut reply, RecvFlags::empty())?;
        match crate::image::word(&reply, 4).cast_signed() {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(-error)),
        }
    }
}

/// The MTU that leaves room for the tunnel's headers on the way to `node`.
fn tunnel_mtu(node: IpAddr) -> u32 {
    let (any, header_bytes): (IpAddr, u32) =
        if node.is_ipv4() { (Ipv4Addr::UNSPECIFIED.into(), 20) } else { (Ipv6Addr::UNSPECIFIED.into(), 40) };
    let of_route = || {
        // Connecting a UDP socket sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok().filter(|socket| socket.connect((node, PORT)).is_ok())?;
        if node.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }.ok()
    };
    of_route().unwrap_or(USUAL_MTU).min(u16::MAX.into()).saturating_sub(header_bytes + OVERHEAD_BYTES)
}

impl Network {
    fn id(&self, member: usize) -> [u8; 4] {
        (self.first_id.wrapping_add(member as u32) & 0xff_ffff).to_ne_bytes()
    }

    /// True if the container after `own` answers within `limit`, which shows that the tunnel works both ways.
    pub fn reaches_next(&self, own: usize, limit: Duration) -> bool {
        // No job listens on this port, so the answer is a refusal.
        let next = (address((own + 1) % self.members.len()), 1).into();
        TcpStream::connect_timeout(&next, limit)
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// The lines of /etc/hosts that lead the containers' names to their addresses.
    pub(super) fn hosts(&self) -> String {
        let line = |(index, member): (usize, &Member)| format!("{} {}\n", address(index), member.name);
        self.members.iter().enumerate().map(line).collect()
    }

    /// Calls `unshare`, which must enter a new network namespace, and makes that the member `own`.
    pub(super) fn join(&self, own: usize, unshare: impl FnOnce() -> io::Result<()>) -> Result<(), Error> {
        let nodes: Result<Vec<IpAddr>, _> =
            self.members.iter().map(|member| member.node_address.parse()).collect();
        let nodes =
            nodes.ok().filter(|nodes| own < nodes.len() && nodes.len() < (1 << (32 - PREFIX_BITS)) - 1);
        let nodes = nodes.ok_or_else(|| Error::refused("the job's network is malformed"))?;
        let remote = nodes.iter().filter(|node| **node != nodes[own]);
        let mtu = remote.map(|node| tunnel_mtu(*node)).min().unwrap_or(USUAL_MTU);
        let outside = Routing::open().context("configure the network")?;
        unshare().context("create the job's namespaces")?;
        // Without IPv6 in the kernel there is nothing to switch off.
        let _ = std::fs::write(format!("{LOCAL_PROC}/sys/net/ipv6/conf/default/disable_ipv6"), "1");
        // Between two devices of one node the kernel takes a short cut, on which a packet keeps its sender's route and
        // is dropped. A bridge above the device removes that route.
        let is_bridged = nodes.iter().filter(|node| **node == nodes[own]).count() > 1;
        let tunnel = DEVICE_INDEX + u32::from(is_bridged);
        self.create_device(&outside, tunnel, own, nodes[own], mtu)
            .context("create a VXLAN device, which needs the kernel module vxlan and UDP port 7103")?;
        self.configure(tunnel, own, &nodes).context("configure the job's network")
    }

    /// The device's socket stays outside. Its first name must be free there too.
    fn create_device(
        &self,
        outside: &Routing,
        index: u32,
        own: usize,
        node: IpAddr,
        mtu: u32,
    ) -> io::Result<()> {
        let name = format!("ssi-job{:x}", u32::from_ne_bytes(self.id(own)));
        let namespace = File::open(format!("{LOCAL_PROC}/self/ns/net"))?;
        let mut tunnel = vec![
            attribute(IFLA_VXLAN_ID, &self.id(own)),
            attribute(IFLA_VXLAN_LEARNING, &[0]),
            attribute(IFLA_VXLAN_PORT, &PORT.to_be_bytes()),
        ];
        tunnel.extend(node.is_ipv6().then(|| attribute(IFLA_VXLAN_LOCAL6, &[0; 16])));
        let kind =
            [attribute(libc::IFLA_INFO_KIND, b"vxlan"), attribute(libc::IFLA_INFO_DATA, &tunnel.concat())];
        let parts = [
            link_header(index, 0),
            attribute(libc::IFLA_IFNAME, format!("{name}\0").as_bytes()),
            attribute(libc::IFLA_ADDRESS, &mac_address(own)),
            attribute(libc::IFLA_MTU, &mtu.to_ne_bytes()),
            attribute(libc::IFLA_NET_NS_FD, &namespace.as_raw_fd().to_ne_bytes()),
            attribute(libc::IFLA_LINKINFO, &kind.concat()),
        ];
        outside.request(libc::RTM_NEWLINK, NEW, &parts)
    }

    fn configure(&self, tunnel: u32, own: usize, nodes: &[IpAddr]) -> io::Result<()> {
        let (inside, device) = (Routing::open()?, DEVICE_INDEX);
        let named = attribute(libc::IFLA_IFNAME, format!("{DEVICE}\0").as_bytes());
        let change = if tunnel == device {
            named
        } else {
            let kind = attribute(libc::IFLA_LINKINFO, &attribute(libc::IFLA_INFO_KIND, b"bridge"));
            let mac = attribute(libc::IFLA_ADDRESS, &mac_address(own));
            inside.request(libc::RTM_NEWLINK, NEW, &[link_header(device, 0), named, mac, kind])?;
            attribute(libc::IFLA_MASTER, &device.to_ne_bytes())
        };
        inside.request(libc::RTM_SETLINK, 0, &[link_header(tunnel, 0), change])?;
        let header = [[libc::AF_INET as u8, PREFIX_BITS, 0, 0], device.to_ne_bytes()].concat();
        inside.request(
            libc::RTM_NEWADDR,
            NEW,
            &[header, attribute(libc::IFA_LOCAL, &address(own).octets())],
        )?;
        for index in [LOOPBACK_INDEX, tunnel, device] {
            inside.request(libc::RTM_SETLINK, 0, &[link_header(index, libc::IFF_UP as u32)])?;
        }
        for (member, node) in nodes.iter().enumerate().filter(|(member, _)| *member != own) {
            let mac = attribute(libc::NDA_LLADDR, &mac_address(member));
            let node = match node {
                IpAddr::V4(node) => node.octets().to_vec(),
                IpAddr::V6(node) => node.octets().to_vec(),
            };
            let forwarding = [
                neighbour_header(libc::AF_BRIDGE, tunnel, libc::NTF_SELF),
                mac.clone(),
                attribute(libc::NDA_DST, &node),
                attribute(NDA_VNI, &self.id(member)),
            ];
            inside.request(libc::RTM_NEWNEIGH, NEW, &forwarding)?;
            let destination = attribute(libc::NDA_DST, &address(member).octets());
            // A packet of that member may have made the kernel begin an entry of its own.
            inside.request(
                libc::RTM_NEWNEIGH,
                (libc::NLM_F_CREATE | libc::NLM_F_REPLACE) as u16,
                &[neighbour_header(libc::AF_INET, device, 0), mac, destination],
            )?;
        }
        Ok(())
    }
}
