//! Two engines on Soft-RoCE, turned by hand. Their clock stands still, so no timeout decides anything.

use super::{Engine, Request};
use crate::frame::ReplyStatus;
use crate::verbs::Worker;
use crate::{
    ClusterKey, Config, LinkEvent, Message, Peer, Priority, Provider, RdmaSettings, Role, ServiceId,
};
use base::time::Time;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

const NOW: Time = Time(0);
const TIMEOUT: Duration = Duration::from_secs(60);

struct Pair([Engine; 2]);

impl Pair {
    fn new() -> Option<Pair> {
        if std::env::var_os("SSI_VERBS_VM").is_none() {
            println!("skipped: needs the Soft-RoCE virtual machine");
            return None;
        }
        let [mut near, far] = [1, 2].map(|node: u8| {
            let local = Peer { node: base::NodeId(node.into()), role: Role::Data };
            let config =
                Config::new(local, ([10, 77, 0, node], 0).into(), ClusterKey::from_bytes([7; 32]), "blue");
            Engine::new(config, &RdmaSettings { encrypted: true, ..RdmaSettings::default() }).unwrap()
        });
        near.set_addresses(far.local(), &[far.address()], NOW);
        Some(Pair([near, far]))
    }

    fn turn_until(&mut self, mut condition: impl FnMut(&mut Pair) -> bool) {
        let begin = Instant::now();
        while !condition(self) {
            assert!(begin.elapsed() < TIMEOUT, "{:#?}", self.0[0].status());
            for engine in &mut self.0 {
                engine.turn(NOW);
                for request in std::mem::take(&mut engine.deferred.inbox) {
                    let arrived = (request.inbound, request.incarnation, request.handle);
                    engine.reply(arrived, ReplyStatus::Answered, request.message);
                }
            }
        }
    }

    fn call(&mut self, channel: Priority) {
        let (far, message) = (self.0[1].local(), Message::default());
        let request = Request { service: ServiceId(100), channel, message, timeout: TIMEOUT, one_way: false };
        let ticket = self.0[0].call(far, request, NOW).unwrap();
        let context = &mut Context::from_waker(Waker::noop());
        self.turn_until(|pair| pair.0[0].poll_call(ticket, context).map(Result::unwrap).is_ready());
    }

    fn rdma_links(&self) -> [usize; 2] {
        self.0.each_ref().map(|engine| engine.links.carried_by(Provider::Verbs).len())
    }
}

#[test]
fn calls_go_on_while_a_slow_device_creates_or_destroys_queues() {
    let Some(mut pair) = Pair::new() else { return };
    let adapters = pair.0.each_ref().map(|engine| engine.devices.rails[0].adapter.clone());
    let holds = adapters.each_ref().map(|adapter| adapter.builder(false).occupy());
    pair.call(Priority::Meta);
    for (end, hold) in holds.into_iter().enumerate() {
        let waits =
            |engine: &Engine| engine.setups.numbers().iter().any(|setup| engine.rdma_setups.has(*setup));
        pair.turn_until(|pair| waits(&pair.0[end]));
        (0..20).for_each(|_| pair.call(Priority::Meta));
        assert_eq!(pair.rdma_links(), [0, 0]);
        drop(hold);
    }
    pair.turn_until(|pair| pair.rdma_links() == [1, 1]);

    let holds = Vec::from_iter(pair.0[0].reapers().iter().map(Worker::occupy));
    let link = pair.0[0].links.carried_by(Provider::Verbs)[0];
    pair.0[0].link_lost(link, &std::io::Error::other("lost").into(), NOW);
    (0..20).for_each(|_| pair.call(Priority::Meta));
    assert_eq!(pair.rdma_links(), [0, 1], "the queue pair and its socket wait for the reaper");
    drop(holds);
    pair.turn_until(|pair| pair.rdma_links() == [0, 0]);
}

#[test]
fn the_links_to_an_idle_peer_close_unnoticed_and_return_with_its_next_calls() {
    let Some(mut pair) = Pair::new() else { return };
    for _ in 0..2 {
        pair.call(Priority::Lock);
        pair.call(Priority::Meta);
        pair.turn_until(|pair| pair.rdma_links() == [2, 2]);
        pair.0[0].sweep_rdma_links(NOW);
        assert_eq!(pair.rdma_links(), [2, 2]);
        pair.0[0].sweep_rdma_links(NOW);
        pair.turn_until(|pair| pair.rdma_links() == [0, 0]);
    }
    assert_eq!(pair.0[0].deferred.events, [LinkEvent::Connected(pair.0[1].local())]);
}
