//! Running tasks from a command: the client side of the protocol in `wire::client`.
//!
//! A command (`onnode`, `onall`, `ssirun`) is single-threaded and waits in poll(2). It owns its end of every stream: the output
//! offset that it has reached, and the unaccepted input. `ssid` may therefore restart under a running command.
//!
//! ```text
//!   foreground, run_on_all, ssirun          what the user sees: terminal, signals, exit status
//!        |            |
//!    TaskClient     OutputQueue, LineMux, CaughtSignals, RawMode
//!        |   \
//!   Connection  Session (pure: offsets, windows, retransmission)
//! ```
//!
//! Invariant: no byte of a stream is lost or duplicated, whatever happens to the connection within the grace period. Each
//! stream's window bounds its unacknowledged data.

mod children;
mod connection;
mod error;
mod event;
mod foreground;
mod inherit;
mod input;
mod inputs;
mod io_setup;
mod keys;
mod leftovers;
mod line_feed;
mod lines;
mod outcome;
mod output_queue;
mod outputs;
pub(crate) mod packets;
pub(crate) mod peek;
mod pending_keys;
mod returning;
mod rexec;
mod run_all;
mod session;
mod signals;
mod sole_reader;
mod suspension;
mod tasks;
mod terminal;
mod typed_ends;
mod watch;

pub use crate::rfork::image::{ImageSender, PausedProcess};
#[doc(hidden)]
pub use children::{PROXY_FLAG, run_child_proxy};
pub use error::Error;
pub use event::{TaskEvent, TaskEventKind};
#[doc(hidden)]
pub use foreground::foreground_with_children;
pub use foreground::{ForegroundOptions, foreground};
pub use inherit::{environment, stdio_here};
pub use input::InputSource;
pub use lines::{LINE_BYTES_MAX, LineMux};
pub use outcome::{TaskOutcome, signal_text};
pub use output_queue::{OutputQueue, PendingAck};
pub use outputs::OutputQueues;
pub use rexec::RexecTask;
pub use run_all::{RunAllOptions, run_on_all};
pub use session::Session;
pub use signals::CaughtSignals;
pub(crate) use signals::FORWARDED;
pub(crate) use suspension::suspend;
pub use tasks::TaskClient;
pub use terminal::{RawMode, in_foreground};
pub use watch::PollEntry;

#[doc(hidden)]
pub use crate::compat::client::*;
