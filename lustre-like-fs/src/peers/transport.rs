//! How RPCs travel: over the fabric, or over the simulator's network.

use base::NodeId;
use fabric::{Endpoint, Message, Peer, Priority, Role, ServiceId};
use futures_util::future::BoxFuture;
use std::time::Duration;

#[derive(Clone)]
pub enum Transport {
    Fabric(Endpoint),
    #[cfg(test)]
    Simulated(crate::sim::Link),
}

impl Transport {
    /// For one-sided transfers. The simulator has none.
    pub fn fabric(&self) -> Option<&Endpoint> {
        match self {
            Transport::Fabric(endpoint) => Some(endpoint),
            #[cfg(test)]
            Transport::Simulated(_) => None,
        }
    }

    pub fn local(&self) -> NodeId {
        match self {
            Transport::Fabric(endpoint) => endpoint.local().node,
            #[cfg(test)]
            Transport::Simulated(link) => link.node(),
        }
    }

    pub fn serve(&self, id: ServiceId, service: std::sync::Arc<dyn fabric::Service>) {
        match self {
            Transport::Fabric(endpoint) => endpoint.serve(id, service),
            #[cfg(test)]
            Transport::Simulated(link) => link.serve(id, service),
        }
    }

    /// Runs `work` until it ends, or the daemon does.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        match self {
            Transport::Fabric(endpoint) => endpoint.spawn(work),
            #[cfg(test)]
            Transport::Simulated(link) => link.spawn(work),
        }
    }

    /// Runs `work` in the caller's task. If that drops it, it goes on in a task of its own.
    pub async fn finish<T: 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        let mut unfinished = Unfinished(self, None);
        let result = unfinished.1.insert(Box::pin(work)).await;
        unfinished.1 = None;
        result
    }

    pub async fn call(
        &self,
        node: NodeId,
        service: ServiceId,
        priority: Priority,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, fabric::Error> {
        let peer = Peer { node, role: Role::Data };
        match self {
            Transport::Fabric(endpoint) => endpoint.call(peer, service, priority, message, timeout).await,
            #[cfg(test)]
            Transport::Simulated(link) => link.call(peer, service, priority, message, timeout).await,
        }
    }
}

struct Unfinished<'a, T: 'static>(&'a Transport, Option<BoxFuture<'static, T>>);

impl<T> Drop for Unfinished<'_, T> {
    fn drop(&mut self) {
        if let Some(work) = self.1.take() {
            self.0.spawn(async move { drop(work.await) });
        }
    }
}
