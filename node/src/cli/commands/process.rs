//! The commands that start, list, move and limit processes.

pub mod bash_ll;
#[doc(hidden)]
pub mod batch_job;
pub mod cap;
pub mod checkpoint;
pub mod limit;
pub mod loadlevel;
pub mod loads;
pub mod migrate;
pub mod onall;
pub mod onnode;
pub mod ps;
pub mod restart;
pub mod shell;
pub mod top;
pub mod tracer;
pub mod usage;
pub mod view;
pub mod where_pid;
