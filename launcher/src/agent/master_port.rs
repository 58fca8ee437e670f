//! The port on which rank 0 of `ssirun --torch` listens. The agent of that rank chooses it, and `ssirun` tells all agents.

use super::affinity::claim;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::unix::net::UnixDatagram;

pub const VARIABLE: &str = "MASTER_PORT";
/// These are below the ports that Linux gives to outgoing connections.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

#[derive(Debug, thiserror::Error)]
#[error("no port from {} to {} is free for torch; set {VARIABLE}", PORTS.start, PORTS.end - 1)]
pub struct NoFreePort;

/// A port that was free, and that other launches leave alone while this value lives.
pub struct MasterPort {
    pub number: u16,
    _claim: UnixDatagram,
}

fn is_in_use(port: u16) -> bool {
    let refuses =
        |any| TcpListener::bind((any, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].into_iter().any(refuses)
}

impl MasterPort {
    /// The search starts at a port that depends on the job, so that the next job avoids this one's closing connections.
    pub fn choose(job: u64) -> Result<MasterPort, NoFreePort> {
        let first = (job % PORTS.len() as u64) as usize;
        MasterPort::first_free(PORTS.cycle().skip(first).take(PORTS.len()))
    }

    fn first_free(mut ports: impl Iterator<Item = u16>) -> Result<MasterPort, NoFreePort> {
        let take = |number| {
            let held = claim(&format!("port/{number}"))?;
            (!is_in_use(number)).then_some(MasterPort { number, _claim: held })
        };
        ports.find_map(take).ok_or(NoFreePort)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_servers_and_of_other_launches_are_passed_over() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let other = MasterPort::choose(7).unwrap();
        let taken = [server.local_addr().unwrap().port(), other.number];
        assert!(MasterPort::first_free(taken.into_iter()).is_err());
        assert_ne!(MasterPort::choose(7).unwrap().number, other.number);
    }
}
