//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::KillMode as Severity;
    pub use crate::LaunchSpec as Launch;
    pub use crate::PmiMode as Mpi;
    pub use crate::StdinTarget as Stdin;
    pub use crate::TopologyLevel as Level;
}

pub mod pmi {
    pub use crate::pmi::RankPhase as Phase;
    pub use crate::pmi::ServerAction as Output;
}

pub mod rpc {
    use base::{FrameReader, NodeId};
    use fabric::{Endpoint, Peer, Priority, Role, ServiceId};
    use prost::Message;
    use std::time::Duration;
    use tokio::net::UnixStream;

    pub use base::Client as Connection;
    pub use service::local::is_administrator;

    /// The next request, or `None` if the client is gone or sends garbage. Safe to cancel.
    pub async fn next_request<M: Message + Default>(
        stream: &mut UnixStream,
        reader: &mut FrameReader,
    ) -> Option<M> {
        service::local::next_frame(stream, reader).await.ok()?
    }

    /// A message as the fabric carries it.
    pub fn pack(message: &impl Message) -> fabric::Message {
        fabric::Message { head: message.encode_to_vec().into(), ..fabric::Message::default() }
    }

    /// Calls the `ssid` of `node`; `None` if it does not reply in time.
    pub async fn call<M: Message + Default>(
        endpoint: &Endpoint,
        node: NodeId,
        service: ServiceId,
        request: &impl Message,
        timeout: Duration,
    ) -> Option<M> {
        let peer = Peer { node, role: Role::Control };
        M::decode(endpoint.call(peer, service, Priority::Meta, pack(request), timeout).await.ok()?.head).ok()
    }
}

pub mod allocation {
    pub use crate::allocation::BatchSystem as System;
}

pub mod arch {
    pub use crate::arch::ProgramBuilds as Builds;
}

pub mod placement {
    pub use crate::placement::PlacementOptions as Policy;
    pub use crate::placement::ProgramDemand as Part;
}

pub mod registry {
    pub use crate::registry::JobControl as Control;
    pub use crate::registry::JobListing as Listing;
    pub use crate::registry::NodeShare as Share;
}
