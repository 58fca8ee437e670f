//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::CopyStatus as Copies;
    pub use crate::FilesystemUsage as Figures;
    pub use crate::StripePattern as Pattern;
    pub use crate::TrafficCounters as Traffic;
}

pub mod admin {
    pub use crate::model::SurveyCursor as Cursor;
    pub use crate::rpc::admin::FileProblem as Problem;
    pub use crate::rpc::admin::SurveyDepth as Depth;
    pub use crate::rpc::admin::SurveyFindings as Findings;
    pub use crate::rpc::admin::SurveyRequest as Survey;
}

pub mod client {
    pub use crate::client::CallerContext as Caller;
}

pub mod client_stripes {
    pub use crate::client::stripes::CopyStatus as Copies;
    pub use crate::client::stripes::FilesystemUsage as Figures;
}

pub mod layout {
    pub use crate::model::layout::ObjectExtent as Piece;
    pub use crate::model::layout::StripePattern as Pattern;
}

pub mod mds {
    pub use crate::namespace::change;

    /// The former place of [`crate::mds::Namespace`].
    pub mod namespace {
        pub use crate::namespace::{Namespace, REPLIES_PER_SOURCE_MAX};
    }
}

pub mod mds_change {
    pub use crate::namespace::MetadataTransaction as Change;
}

pub mod mds_record {
    pub use crate::model::record::DentryRecord as Link;
    pub use crate::model::record::InodeCounters as Counters;
    pub use crate::model::record::ListingRecord as Listed;
}

pub mod mds_store {
    pub use crate::mds::store::DiskStore as Disk;
    pub use crate::mds::store::SyncHandle as Persist;
    pub use crate::namespace::MemoryStore as Memory;
}

pub mod mount {
    pub use crate::mount::ProcessAccess as Processes;
}

pub mod ost {
    /// What remains of the object store of format 1.
    pub mod objects {
        pub use crate::host::space::reserve;
        pub use crate::model::ObjectId as ObjectName;
    }
}

pub mod ost_append {
    pub use crate::ost::append::AppendSequencer as Appends;
}

pub mod peers {
    pub use crate::rpc::errno_of;
}

pub mod wire {
    pub use crate::model::DiskSpace as Space;
    pub use crate::model::EntryName as Place;
    pub use crate::model::Extent as Run;
    pub use crate::model::OperationId as Operation;
    pub use crate::rpc::wire::NamespaceOp as MetaVerb;
}

impl crate::local::LocalFileService {
    /// Like `serve_in_groups`, with the groups that the client's process has now.
    #[doc(hidden)]
    pub async fn serve(self: std::sync::Arc<Self>, connection: service::local::Connection) {
        let status = connection.peer.pid().map(|pid| fuse::ThreadStatus::of(pid.cast_unsigned()));
        let groups = status.iter().flat_map(fuse::ThreadStatus::groups).collect();
        self.serve_in_groups(connection, groups).await
    }
}

impl crate::StripePattern {
    /// The layout of file `ino` over `servers` that have one disk each; `None` when there is no server.
    pub fn layout(&self, ino: u64, servers: &[base::NodeId]) -> Option<crate::Layout> {
        crate::model::Topology::of_nodes(servers.iter().copied(), Default::default()).layout(ino, self)
    }
}

impl<S: crate::namespace::Store> crate::namespace::Namespace<S> {
    /// The object servers that new files may be laid out over, each with one disk.
    pub fn set_servers(&mut self, servers: Vec<base::NodeId>) {
        self.set_topology(crate::model::Topology::of_nodes(servers, Default::default()));
    }
}
