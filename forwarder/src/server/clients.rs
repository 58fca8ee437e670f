//! What a server remembers of its clients, so that a numbered request runs at most once. Pure.

use crate::wire::RunId;
use base::NodeId;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// After this silence, the server checks that a client with open files still runs.
fn silence_max() -> Duration {
    base::limits::shrinkable(Duration::from_secs(3), Duration::ZERO)
}

/// One run of another forwarder. `E` stands for the execution of a request.
pub struct Client<E> {
    node: NodeId,
    heard: Instant,
    /// Each numbered request, from its arrival to its acknowledgement.
    executions: HashMap<u64, E>,
}

impl<E: Clone> Client<E> {
    /// The execution of a request, which `start` begins unless the request is a repeat. `None` for the number 0, whose
    /// requests change nothing and so may run any number of times.
    pub fn execution(&mut self, number: u64, acknowledged: &[u64], start: impl FnOnce() -> E) -> Option<E> {
        acknowledged.iter().for_each(|number| _ = self.executions.remove(number));
        (number != 0).then(|| self.executions.entry(number).or_insert_with(start).clone())
    }
}

#[derive(Default)]
pub struct Clients<E>(HashMap<RunId, Client<E>>);

impl<E> Clients<E> {
    /// Notes a message from a client. `None` for a new client on a node that is not a member: it may be one that was
    /// removed, whose executions are forgotten, and whose repeats would run again.
    pub fn hear(
        &mut self,
        run: RunId,
        node: NodeId,
        is_member: bool,
        now: Instant,
    ) -> Option<&mut Client<E>> {
        if !is_member && !self.contains(run) {
            return None;
        }
        let client =
            self.0.entry(run).or_insert_with(|| Client { node, heard: now, executions: HashMap::new() });
        client.heard = now;
        Some(client)
    }

    pub fn contains(&self, run: RunId) -> bool {
        self.0.contains_key(&run)
    }

    pub fn node_of(&self, run: RunId) -> Option<NodeId> {
        Some(self.0.get(&run)?.node)
    }

    /// The clients that may have ended, each with its node and whether that is DOWN. A silent one is listed only if it
    /// has open files, and then once for each period of silence.
    pub fn take_suspects(
        &mut self,
        now: Instant,
        is_down: impl Fn(NodeId) -> bool,
        has_files: impl Fn(RunId) -> bool,
    ) -> Vec<(RunId, NodeId, bool)> {
        let mut suspects = Vec::new();
        for (&run, client) in &mut self.0 {
            let is_down = is_down(client.node);
            if is_down || has_files(run) && now.saturating_duration_since(client.heard) > silence_max() {
                client.heard = now;
                suspects.push((run, client.node, is_down));
            }
        }
        suspects
    }

    /// Forgets a client that has ended, and returns its executions.
    pub fn remove(&mut self, run: RunId) -> Option<Vec<E>> {
        Some(self.0.remove(&run)?.executions.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_runs_once_until_it_is_acknowledged_and_never_for_a_removed_client() {
        let (mut clients, now, mut started) = (Clients::default(), Instant::now(), 0);
        let mut ask = |clients: &mut Clients<u32>, is_member, number, acknowledged: &[u64]| {
            clients.hear(RunId(1), NodeId(2), is_member, now)?.execution(number, acknowledged, || {
                started += 1;
                started
            })
        };
        assert_eq!([7, 7, 0].map(|number| ask(&mut clients, true, number, &[])), [Some(1), Some(1), None]);
        assert_eq!(ask(&mut clients, false, 8, &[7]), Some(2));
        assert_eq!(clients.remove(RunId(1)), Some(vec![2]));
        assert_eq!(ask(&mut clients, false, 8, &[]), None);
    }

    #[test]
    fn silence_is_suspect_only_with_open_files() {
        let (mut clients, now) = (Clients::<()>::default(), Instant::now());
        let later = now + silence_max() + Duration::from_millis(1);
        clients.hear(RunId(1), NodeId(2), true, now);
        let cases = [
            (now, false, true),
            (later, false, false),
            (later, false, true),
            (later, false, true),
            (later, true, false),
        ];
        let found =
            cases.map(|(at, is_down, has_files)| clients.take_suspects(at, |_| is_down, |_| has_files).len());
        assert_eq!(found, [0, 0, 1, 0, 1]);
    }
}
