//! Tests of link scheduling.

use super::*;
use crate::provider::{Frame, FrameSink, Provider};
use crate::reactor::Reactor;
use crate::{ClusterKey, Config, Peer, Role};

/// A link whose send buffer drains just when it is armed.
struct SelfDrainingLink {
    waits: bool,
}

impl Link for SelfDrainingLink {
    fn provider(&self) -> Provider {
        Provider::Shm
    }

    fn room(&self) -> usize {
        usize::from(!self.waits)
    }

    fn push(&mut self, _: Frame) {}

    fn flush(&mut self, _: &mut Reactor) -> Result<(), LinkError> {
        Ok(())
    }

    fn receive(&mut self, _: &mut Reactor, _: &mut dyn FrameSink, _: usize) -> Result<bool, LinkError> {
        Ok(false)
    }

    fn arm(&mut self, _: &mut Reactor) -> Result<bool, LinkError> {
        self.waits = false;
        Ok(false)
    }

    fn forsake(&mut self, _: u64) {}

    fn traffic(&self) -> TrafficCounters {
        TrafficCounters::default()
    }

    fn close(&mut self, _: &mut Reactor) {}
}

#[test]
fn a_link_that_has_room_again_when_the_engine_goes_to_sleep_is_filled_first() {
    let local = Peer { node: base::NodeId(1), role: Role::Control };
    let listen = "127.0.0.1:0".parse().unwrap();
    let config = Config::new(local, listen, ClusterKey::from_bytes([7; 32]), "links");
    let mut engine = Engine::new(config, &crate::RdmaSettings::default()).unwrap();
    let id = engine.links.insert(
        Box::new(SelfDrainingLink { waits: true }),
        LinkOwner::Inbound(0),
        Lane::Bulk,
        Token(9),
    );
    engine.links.next_dirty(Lane::Bulk);
    engine.links.next_to_receive(Lane::Bulk);
    for is_news in [true, false] {
        engine.links.disarm(id);
        assert_eq!(engine.arm(Time(0)), is_news);
        assert_eq!(engine.links.next_dirty(Lane::Bulk).is_some(), is_news);
    }
}
