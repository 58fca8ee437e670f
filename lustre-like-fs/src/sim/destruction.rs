//! Destroys an object while its primary waits for the other copy in the middle of a write.

use super::faults::await_health;
use super::workload::Model;
use super::world::World;
use crate::model::{EntryName, ObjectId, ObjectState, ROOT, checksum};
use crate::rpc::{MetadataCall, NamespaceOp, ObjectCall, ObjectList, ObjectRequest, PlacementRequest};
use rustix::io::Errno;
use std::time::Duration;
use tokio::time::sleep;

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let world = World::new(seed, Model::new(true));
    let client = world.observer();
    await_health(&client, |_| false).await;
    client.set_copies("file", 2, 0, 0).await.unwrap();
    let ino = client.resolve("file", 0, 0).await.unwrap().attr.unwrap().ino;
    let (object, peers) = (ObjectId { ino, stripe: 0 }.into(), &client.peers);
    client.call(MetadataCall::OpenForWriting(client.handle(ino, 1))).await.unwrap();
    client.call(MetadataCall::Assign(object)).await.unwrap();
    let placement = peers.placement(PlacementRequest { object, ..Default::default() }).await.unwrap();
    let [primary, other] = Vec::from_iter(placement.stores())[..] else { panic!("not two copies") };
    let state = async || {
        peers.store(primary, ObjectCall::Stat(ObjectList::of([object]))).await.unwrap().stats[0].state()
    };

    world.network.0.lock().broken.insert((primary.node(), other.node()), true);
    let write = async {
        let bytes = vec![1; 8_192];
        let request = ObjectRequest::new(object, ObjectCall::Write(0));
        let request = ObjectRequest { checksums: checksum::of_range(0, &bytes), ..request };
        peers.object(primary, request, bytes.into(), &Default::default()).await.unwrap();
    };
    let destroy = |objects: Vec<_>| peers.store(primary, ObjectCall::Destroy(ObjectList::of(objects)));
    let meanwhile = async {
        sleep(Duration::from_millis(500)).await;
        assert_eq!(state().await, ObjectState::Present);
        client.call(MetadataCall::Close(client.handle(ino, 1))).await.unwrap();
        let unlink = NamespaceOp::Unlink(EntryName { parent: ROOT, name: "file".into() });
        client.change(client.caller(0, 0), unlink).await.unwrap();
        sleep(Duration::from_millis(500)).await;
        assert_eq!(state().await, ObjectState::Present, "the purge does not wait for the write");
        assert_eq!(destroy(vec![object]).await.unwrap_err().errno(), Errno::AGAIN);
        let stats = destroy(vec![object, ObjectId { ino, stripe: 1 }.into()]).await.unwrap().stats;
        assert_eq!(Vec::from_iter(stats.iter().map(|stat| stat.state() == ObjectState::Lost)), [true, false]);
        world.network.0.lock().broken.clear();
    };
    tokio::join!(write, meanwhile);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(state().await, ObjectState::Absent, "space leaks");
    world.network.trace()
}
