//! A daemon crashes at each moment of an append, and another node takes the exclusive lock for a mapping and appends.

use super::{Fault, MountRun};
use crate::StripePattern;
use crate::host::page_bytes;
use crate::sim::faults::{await_health, within};
use crate::sim::workload::Model;
use crate::sim::world::{STORAGE_NODES, World};
use base::NodeId;
use std::time::Duration;
use tokio::time::sleep;

const RECORD_BYTES: usize = 100;

/// The descriptor through which the other node appends.
#[derive(Clone, Copy)]
pub enum Appender {
    Direct,
    /// It has got `O_APPEND` from fcntl(2).
    Paged,
}

/// Returns the hash of the trace.
pub async fn run(appender: Appender) -> u64 {
    let told = async move {
        let mut run = MountRun::new(World::new(16, Model::new(true)), None);
        within("setting up", run.set_up()).await;
        for moment in (0..24).map(Duration::from_millis) {
            within("the appends", run.interrupt_append(moment, appender)).await;
        }
        run.world.network.trace()
    };
    tokio::spawn(told).await.unwrap()
}

impl MountRun {
    async fn interrupt_append(&mut self, moment: Duration, appender: Appender) {
        let (client, name) = (self.world.observer(), format!("{moment:?}"));
        let pattern = StripePattern { stripe_size: 64 << 10, stripe_count: 1, start: 0 };
        client.setstripe(&name, pattern, 0, 0).await.unwrap();
        // The append's server crashes together with its sender.
        let node = client.resolve(&name, 0, 0).await.unwrap().layout.unwrap().store(0).node();
        let [sender, other] =
            [node, NodeId(1 + node.0 % STORAGE_NODES)].map(|node| self.kernels[&node].clone());
        let mapped = other.open(&name, libc::O_RDWR | libc::O_TRUNC).await;
        other.write(mapped, 0, &vec![1; page_bytes() as usize]).await.unwrap();
        other.fsync(mapped).await.unwrap();
        other.map(mapped).await;
        let mut second = match appender {
            Appender::Direct => other.open(&name, libc::O_WRONLY).await,
            Appender::Paged => other.open(&name, libc::O_RDWR).await,
        };
        second.flags |= libc::O_APPEND as u32;
        let first = sender.open(&name, libc::O_WRONLY | libc::O_APPEND).await;
        sender.append(first, &vec![1; page_bytes() as usize]).await;
        let size = other.size(first.ino).await;

        let crash = async {
            sleep(moment).await;
            let append = async {
                other.load(mapped, 0).await.unwrap();
                other.write(second, size, &[3; RECORD_BYTES]).await.unwrap();
            };
            tokio::join!(biased; self.strike(Fault::DaemonCrash, node), append);
        };
        tokio::join!(biased; sender.append(first, &[2; RECORD_BYTES]), crash);
        let mut found = client.read(first.ino, size, page_bytes() as _).await.unwrap().concat();
        found.sort_unstable();
        assert!(found == [[2; RECORD_BYTES], [3; RECORD_BYTES]].concat(), "an append is lost at {moment:?}");
        await_health(&client, |_| false).await;
    }
}
