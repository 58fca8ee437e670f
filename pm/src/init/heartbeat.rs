//! The node's heartbeats. `ssi-init` sends them to every observer whether or not a daemon runs.

use crate::wire::init;
use base::{Incarnation, NodeId, Time};
use membership::LeaseReply;
use membership::heartbeat::LEASE_REPLY_BYTES;
use membership::observers::HeartbeatSchedule;
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

/// The shortest interval that is accepted, milliseconds.
const INTERVAL_MS_MIN: u32 = 5;
/// Recent heartbeats whose echoes are accepted; they span more than one lease.
const SENT_MAX: usize = 32;
/// The most datagrams read from one observer's socket at a time.
const ECHOES_MAX: usize = 16;

/// Sends heartbeats and receives their echoes.
#[derive(Debug)]
pub struct HeartbeatSender {
    node: NodeId,
    incarnation: Incarnation,
    key: [u8; 32],
    cluster: String,
    /// One socket per observer. Datagrams for a dead machine queue until address resolution fails, and must not block those for
    /// the others.
    watchers: Vec<(SocketAddr, UdpSocket)>,
    sequence: u64,
    /// The latest heartbeats and when each was sent, on the clock that leases use.
    sent: VecDeque<(u64, Time)>,
    lease_expiry: Time,
    beats: HeartbeatSchedule,
    /// The instant from which the heartbeat schedule counts time.
    began: Instant,
}

impl HeartbeatSender {
    /// A sender that is idle until it has targets.
    pub fn new(config: &super::InitConfig) -> HeartbeatSender {
        HeartbeatSender {
            node: config.node,
            incarnation: config.incarnation,
            key: config.key,
            cluster: config.cluster.clone(),
            watchers: Vec::new(),
            sequence: 0,
            sent: VecDeque::new(),
            lease_expiry: Time(0),
            beats: HeartbeatSchedule::new(Time(0)),
            began: Instant::now(),
        }
    }

    /// The time until which the master's echoes guarantee that this incarnation is not declared DOWN.
    pub fn lease_expiry(&self) -> Time {
        self.lease_expiry
    }

    /// Receives pending echoes.
    pub fn listen(&mut self) {
        // One byte more than an echo has, so that a longer datagram is seen to be longer.
        let mut datagram = [0; LEASE_REPLY_BYTES + 1];
        for (_, socket) in &self.watchers {
            for _ in 0..ECHOES_MAX {
                let Ok(length) = socket.recv(&mut datagram) else { break };
                let Ok(echo) = LeaseReply::decode(&datagram[..length], &self.key, &self.cluster) else {
                    continue;
                };
                let heard = echo.heartbeat;
                let sent = self.sent.iter().find(|(sequence, _)| *sequence == heard.sequence);
                let ours = (heard.node, heard.incarnation) == (self.node, self.incarnation);
                if let Some((_, sent)) = sent.filter(|_| ours) {
                    self.lease_expiry = self.lease_expiry.max(*sent + echo.granted);
                }
            }
        }
    }

    /// Sets the observers and interval. Invalid addresses are skipped.
    pub fn configure(&mut self, order: &init::HeartbeatConfig) {
        let wanted = order.watchers.iter().filter_map(|text| text.parse().ok());
        let mut before = std::mem::take(&mut self.watchers);
        for address in wanted.take(base::limits::NODES_MAX) {
            let known = before.iter().position(|(known, _)| *known == address);
            let watcher =
                known.map(|at| before.swap_remove(at)).or_else(|| Some((address, open_socket(&address)?)));
            self.watchers.extend(watcher);
        }
        let interval = Duration::from_millis(order.interval_ms.max(INTERVAL_MS_MIN).into());
        self.beats.serve(self.watchers.len(), interval, order.by_turns);
        if order.node != 0 {
            self.node = NodeId(order.node);
        }
    }

    /// Sets the cluster key; one of the wrong length is ignored.
    pub fn sign_with(&mut self, key: &[u8]) {
        if let Ok(key) = key.try_into() {
            self.key = key;
        }
    }

    /// When the next heartbeat is due.
    pub fn due(&self) -> Option<Instant> {
        self.beats.due().map(|due| self.began + due.since(Time(0)))
    }

    /// Sends the heartbeats that are due. An unreachable observer is skipped.
    pub fn beat(&mut self, now: Instant) {
        let turn = self.beats.next(Time(0) + now.saturating_duration_since(self.began));
        if turn.is_empty() {
            return;
        }
        self.listen();
        self.sequence += 1;
        self.sent.truncate(SENT_MAX - 1);
        self.sent.push_front((self.sequence, membership::now()));
        let HeartbeatSender { node, incarnation, sequence, .. } = *self;
        let heartbeat = membership::Heartbeat { node, incarnation, sequence };
        let datagram = heartbeat.encode(&self.key, &self.cluster);
        for (watcher, socket) in &self.watchers[turn] {
            let _ = socket.send_to(&datagram, watcher);
        }
    }
}

fn open_socket(watcher: &SocketAddr) -> Option<UdpSocket> {
    let any: IpAddr = match watcher {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.set_nonblocking(true).ok()?;
    Some(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heart() -> HeartbeatSender {
        HeartbeatSender {
            node: NodeId(1),
            incarnation: Incarnation(2),
            key: [1; 32],
            cluster: "blue".into(),
            watchers: Vec::new(),
            sequence: 0,
            sent: VecDeque::new(),
            lease_expiry: Time(0),
            beats: HeartbeatSchedule::new(Time(0)),
            began: Instant::now(),
        }
    }

    fn order(of: &[UdpSocket]) -> init::HeartbeatConfig {
        init::HeartbeatConfig {
            watchers: of.iter().map(|ear| ear.local_addr().unwrap().to_string()).collect(),
            interval_ms: 50,
            node: 1,
            by_turns: false,
        }
    }

    /// Receives a heartbeat and its source address.
    fn receive_heartbeat(ear: &UdpSocket) -> (membership::Heartbeat, SocketAddr) {
        ear.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let mut datagram = [0; 100];
        let (length, from) = ear.recv_from(&mut datagram).unwrap();
        (membership::Heartbeat::decode(&datagram[..length], &[1; 32], "blue").unwrap(), from)
    }

    #[test]
    fn every_watcher_is_told_also_when_the_list_changes() {
        let mut heart = heart();
        let ears: Vec<UdpSocket> = (0..3).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        for (round, of) in [&ears[..2], &ears[1..]].into_iter().enumerate() {
            heart.configure(&order(of));
            heart.beat(heart.due().unwrap());
            for ear in of {
                assert_eq!(receive_heartbeat(ear).0.sequence, round as u64 + 1);
            }
        }
    }

    #[test]
    fn an_echo_upholds_this_life_from_when_its_heartbeat_was_sent() {
        let (mut heart, ear) = (heart(), UdpSocket::bind("127.0.0.1:0").unwrap());
        heart.configure(&order(std::slice::from_ref(&ear)));
        let before = membership::now();
        heart.beat(heart.due().unwrap());
        let after = membership::now();
        let (heartbeat, from) = receive_heartbeat(&ear);
        let granted = Duration::from_secs(9);
        let stranger = membership::Heartbeat { incarnation: Incarnation(1), ..heartbeat };
        let unsent = membership::Heartbeat { sequence: 7, ..heartbeat };
        for (wrong, key) in [(stranger, [1; 32]), (unsent, [1; 32]), (heartbeat, [2; 32])] {
            ear.send_to(&LeaseReply { heartbeat: wrong, granted }.encode(&key, "blue"), from).unwrap();
        }
        heart.listen();
        assert_eq!(heart.lease_expiry(), Time(0));
        ear.send_to(&LeaseReply { heartbeat, granted }.encode(&[1; 32], "blue"), from).unwrap();
        heart.listen();
        assert!((before + granted..=after + granted).contains(&heart.lease_expiry()));
    }
}
