//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::ForgetEntry as Forgotten;
    pub use crate::InheritedState as Inheritance;
    pub use crate::NegotiatedParams as Agreed;
    pub use crate::ReceiveOutcome as Received;
    pub use crate::StopHandle as Stopper;
}
