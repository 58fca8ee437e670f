//! Holds an append up at the two moments that random faults seldom hit.

use super::faults::{await_health, within};
use super::workload::Model;
use super::world::{STORAGE_NODES, World};
use crate::model::{ObjectId, StoreNumber};
use crate::rpc::{ObjectCall, ObjectRequest};
use crate::{Client, StripePattern};
use base::NodeId;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const STRIPE: usize = 64 << 10;
/// This many nodes fill the record of a file's appends.
const APPENDERS: usize = 64;

struct SharedLog {
    world: Arc<World>,
    client: Client,
    ino: u64,
    stores: [StoreNumber; 2],
}

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let world = World::new(seed, Model::new(true));
    await_health(&world.observer(), |_| false).await;
    within("giving way", SharedLog::create(&world, "crowded").await.give_way()).await;
    within("a late write", SharedLog::create(&world, "orphaned").await.outlive_sender()).await;
    world.network.trace()
}

impl SharedLog {
    /// Many nodes have filled its first stripe with ones.
    async fn create(world: &Arc<World>, name: &str) -> SharedLog {
        let client = world.observer();
        let pattern = StripePattern { stripe_size: STRIPE as _, stripe_count: 2, start: 1 };
        client.setstripe(name, pattern, 0, 0).await.unwrap();
        client.set_copies(name, 1, 0, 0).await.unwrap();
        let ino = client.resolve(name, 0, 0).await.unwrap().attr.unwrap().ino;
        let open = crate::rpc::MetadataCall::OpenForWriting(client.handle(ino, 1));
        client.call(open).await.unwrap();
        for node in (100..).take(APPENDERS) {
            let mut caller = client.caller(0, 0);
            caller.operation.node = node;
            client.append_open(caller, ino, &Bytes::from(vec![1; STRIPE / APPENDERS]).into()).await.unwrap();
        }
        let layout = client.layout(ino).await.unwrap();
        SharedLog { world: world.clone(), client, ino, stores: [0, 1].map(|stripe| layout.store(stripe)) }
    }

    async fn assert_continues_with(&self, expected: &[u8]) {
        let found = self.client.read(self.ino, STRIPE as u64, STRIPE as _).await.unwrap().concat();
        assert!(found == expected, "wrong data: {} bytes, from {:?} on", found.len(), found.first());
    }

    /// The append waits for a leader, while another client waits for the file's appends.
    async fn give_way(self) {
        let (client, payload) = (&self.client, Bytes::from("record").into());
        let object = ObjectId { ino: self.ino, stripe: 0 }.into();
        self.world.group.depose();
        let barrier = async {
            sleep(Duration::from_secs(1)).await;
            let request = ObjectRequest::new(object, ObjectCall::FindAppend(Default::default()));
            client.peers.object(self.stores[0], request, Bytes::new(), &Default::default()).await.unwrap();
            assert!(self.world.group.leader().is_none(), "the append has not given way");
        };
        let (appended, ()) =
            tokio::join!(client.append_open(client.caller(0, 0), self.ino, &payload), barrier);
        assert_eq!(appended.unwrap(), 6);
        self.assert_continues_with(b"record").await;
    }

    /// The append's write reaches its store after the sender is DOWN, and another node has written to its place.
    async fn outlive_sender(self) {
        let (world, ino, [from, to]) = (&self.world, self.ino, self.stores.map(StoreNumber::node));
        let node = (1..=STORAGE_NODES).map(NodeId).find(|node| ![from, to].contains(node)).unwrap();
        let sender = world.machine(node).daemon.as_ref().unwrap().client.clone();
        world.network.0.lock().broken.insert((from, to), true);
        let append = sender.append(sender.caller(0, 0), ino, vec![2; STRIPE].into());
        assert!(tokio::time::timeout(Duration::from_secs(1), append).await.is_err());
        world.silence(node);
        world.declare_down(node);
        self.client.write(ino, STRIPE as u64, "next".into()).await.unwrap();
        world.network.0.lock().broken.clear();
        self.client.append(self.client.caller(0, 0), ino, ", last".into()).await.unwrap();
        self.assert_continues_with(b"next, last").await;
    }
}
