//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::ApiNodeState as State;
    pub use crate::ChangeCause as Cause;
    pub use crate::SocketPaths as Place;
    pub use crate::TransitionSelector as Which;
}

pub mod api {
    pub use crate::api::ApiNodeState as State;
    pub use crate::api::ChangeCause as Cause;
    pub use crate::api::TransitionSelector as Which;
}

pub mod wire {
    pub use crate::wire::ApiNodeState as State;
    pub use crate::wire::ChangeCause as Cause;
    pub use crate::wire::ChangeRequest as ChangeWanted;
    pub use crate::wire::DescribeRequest as DescribeWanted;
    pub use crate::wire::DrainRequest as DrainWanted;
    pub use crate::wire::ErrorKind as Why;
    pub use crate::wire::FabricStatus as Fabric;
    pub use crate::wire::LimitRequest as LimitWanted;
    pub use crate::wire::ObjectServerSpace as Space;
    pub use crate::wire::ProcessList as Processes;
    pub use crate::wire::ProcessesRequest as ProcessesWanted;
    pub use crate::wire::RdmaReport as Rdma;
    pub use crate::wire::RefusalCount as Refused;
    pub use crate::wire::RekeyRequest as Rekey;
    pub use crate::wire::RenameRequest as RenameWanted;
    pub use crate::wire::ReplaceRequest as ReplaceWanted;
    pub use crate::wire::RequestKind as Ask;
    pub use crate::wire::Response as Answer;
    pub use crate::wire::TableChange as Wish;
    pub use crate::wire::TokenRequest as TokenWanted;
    pub use crate::wire::TransitionsRequest as TransitionsWanted;
    pub use crate::wire::UsageRequest as UsageWanted;
}
