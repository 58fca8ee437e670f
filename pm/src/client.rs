//! Running tasks from a command: the client side of the protocol in `wire::client`.
//!
//! A command (`onnode`, `onall`, `ssirun`) is single-threaded and waits in poll(2). It owns its end of every stream: the output
//! offset that it has reached, and the unaccepted input. `ssid` may therefore restart under a running command.
//!
//! ```text
//!   foreground, run_on_all, ssirun          what the user sees: terminal, signals, exit status
//!        |            |
//!      Tasks        OutputQueue, LineMux, Signals, RawMode
//!        |   \
//!   Connection  Session (pure: offsets, windows, retransmission)
//! ```
//!
//! Invariant: no byte of a stream is lost or duplicated, whatever happens to the connection within the grace period. Each
//! stream's window bounds its unacknowledged data.

mod begun;
mod connection;
mod ending;
mod error;
mod everywhere;
mod files;
mod foreground;
mod front;
mod here;
mod image;
mod input;
mod inputs;
mod keys;
mod line_feed;
mod lines;
mod news;
mod outlet;
mod outputs;
mod returning;
mod session;
mod signals;
mod stand_in;
mod tasks;
mod terminal;
mod watch;

pub use begun::Begun;
pub use ending::{Ending, signal_text};
pub use error::Error;
pub use everywhere::{Everywhere, everywhere};
pub(crate) use files::open_files;
pub use foreground::{Foreground, foreground};
pub use here::{environment, stdio_here};
pub(crate) use image::processor;
pub use image::{Parcel, Still};
pub use input::Input;
pub use lines::{LINE_BYTES_MAX, LineMux};
pub use news::{News, TaskEvent};
pub use outlet::{Credit, Outlet};
pub use outputs::Outputs;
pub use session::Session;
pub use signals::Signals;
pub use tasks::Tasks;
pub use terminal::{RawMode, in_foreground};
pub use watch::Watch;
