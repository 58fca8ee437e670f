//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod wire {
    pub use crate::wire::EntryName as Place;
    pub use crate::wire::NamespaceOp as MetaVerb;
}
