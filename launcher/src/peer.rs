//! The user at the other end of a TCP connection within this machine.

use std::net::{IpAddr, SocketAddr, TcpStream};

/// An address as /proc/net/tcp prints it.
fn hex(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words: Vec<String> =
        octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect();
    format!("{}:{:04X}", words.concat(), address.port())
}

/// The owner of the peer's socket; `None` if it is on another machine or has been closed.
pub fn tcp_peer_uid(stream: &TcpStream) -> Option<u32> {
    let plain = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let (theirs, ours) = (plain(stream.peer_addr().ok()?), plain(stream.local_addr().ok()?));
    let file = if theirs.is_ipv4() { "/proc/self/net/tcp" } else { "/proc/self/net/tcp6" };
    let wanted = [hex(theirs), hex(ours)];
    let owner = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        // A closed socket has no inode and is listed as root's.
        [_, local, remote, _, _, _, _, uid, _, inode, ..] if wanted == [local, remote] && inode != "0" => {
            uid.parse().ok()
        }
        _ => None,
    };
    // The listing can skip a line while other sockets come and go.
    (0..3).find_map(|_| std::fs::read_to_string(file).ok()?.lines().find_map(owner))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_socket_has_an_owner() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        assert_eq!(tcp_peer_uid(&server), Some(rustix::process::geteuid().as_raw()));
        drop(client);
        assert_eq!(std::io::Read::read(&mut server, &mut [0]).unwrap(), 0);
        assert_eq!(tcp_peer_uid(&server), None);
    }
}
