//! Messages about placeholders and pidfd proxies, which are local processes that hold the pid of a remote one, and about the
//! pidfds that `ssi-init` opens for its control daemon.
//!
//! A pidfd is identified by its descriptor number in `ssi-init`; the daemon copies it with pidfd_getfd(2).

use super::Signal;

#[doc(hidden)]
pub use crate::compat::wire_placeholder::*;

/// The identity of a remote process, as its local proxy needs it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoteProcess {
    /// The process's pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The process's start time; see `Signal::start_time`.
    #[prost(uint64, tag = "2")]
    pub start_time: u64,
    /// The process's real uid. The proxy takes it, so that the same users may signal both.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The process's saved uid, which the proxy takes too.
    #[prost(uint32, tag = "4")]
    pub saved_uid: u32,
}

/// A process's parent, group and session, by their ids on its home node. A task that keeps its pid gets the same on its runner.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Ancestry {
    /// The parent's pid; 1: the process is an orphan.
    #[prost(uint32, tag = "1")]
    pub parent: u32,
    /// The process group id.
    #[prost(uint32, tag = "2")]
    pub group: u32,
    /// The session id.
    #[prost(uint32, tag = "3")]
    pub session: u32,
    /// The session has a controlling terminal.
    #[prost(bool, tag = "4")]
    pub terminal: bool,
    /// The group is the one in the foreground of that terminal.
    #[prost(bool, tag = "5")]
    pub foreground: bool,
}

/// The parent-death signal of a shadow (a remote task's home-node stand-in). Its default action is to be ignored.
pub const PARENT_DEATH: i32 = libc::SIGURG;
/// `ssi-init` sends this to make a shadow (home-node stand-in) stop with the signal that stopped the task. The shadow blocks it until it
/// has restored the terminal modes, because not every shell does so.
pub const STOP: i32 = libc::SIGCHLD;

/// True for signals whose default action is to stop the process.
pub fn stops(signal: i32) -> bool {
    matches!(signal, libc::SIGSTOP | libc::SIGTSTP) || wants_terminal(signal)
}

/// True for the signals that stop a background process when it uses the terminal.
pub fn wants_terminal(signal: i32) -> bool {
    matches!(signal, libc::SIGTTIN | libc::SIGTTOU)
}

/// A shadow (a remote task's stand-in on its home node) that relays the terminal blocks this signal, which is never sent to it, as a flag
/// that the last key was the suspend key.
pub const KEY_PRESSED: i32 = libc::SIGPWR;

/// Why a task has lost its client.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct OrphanReason {
    /// The shadow (home-node stand-in) was killed. The kill applies to the task alone, which survives if the shadow's owner may not kill
    /// it.
    #[prost(bool, tag = "1")]
    pub killed: bool,
}

/// A daemon's request about placeholders (local holders of remote pids) or pidfds.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlaceholderRequest {
    /// The operation.
    #[prost(oneof = "PlaceholderOp", tags = "1, 2, 3, 4, 5, 6")]
    pub errand: Option<PlaceholderOp>,
}

/// Operations on placeholders (local holders of remote pids) and pidfds.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum PlaceholderOp {
    /// Create or find the pidfd proxy of this process; the reply is the descriptor number of its pidfd.
    #[prost(message, tag = "1")]
    Watch(RemoteProcess),
    /// Terminate the pidfd proxy with this pid.
    #[prost(uint32, tag = "2")]
    Release(u32),
    /// Open a pidfd of this local process; the reply is its descriptor number.
    #[prost(uint32, tag = "3")]
    Hold(u32),
    /// Close the pidfd with this number.
    #[prost(uint32, tag = "4")]
    Drop(u32),
    /// Reserve these pids of this node, replacing the previous set. No reply.
    #[prost(message, tag = "5")]
    Keep(ReservedIds),
    /// The forwarded signal with this call id has been delivered; drop it. No reply.
    #[prost(fixed64, tag = "6")]
    Passed(u64),
}

/// Ids that process groups and sessions on other nodes still use.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReservedIds {
    /// The reserved process group and session ids.
    #[prost(uint32, repeated, tag = "1")]
    pub numbers: Vec<u32>,
}

/// A report from `ssi-init` about placeholders (local holders of remote pids) or pidfds.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlaceholderReport {
    /// The event.
    #[prost(oneof = "PlaceholderEvent", tags = "1, 2, 3, 4, 5, 6")]
    pub news: Option<PlaceholderEvent>,
}

/// Events about placeholders (local holders of remote pids) and pidfds.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum PlaceholderEvent {
    /// The reply to `Watch` and `Hold`: the pidfd's descriptor number.
    #[prost(uint32, tag = "1")]
    Held(u32),
    /// To a new daemon: this process has a pidfd proxy.
    #[prost(message, tag = "2")]
    Watched(RemoteProcess),
    /// A pidfd proxy received this signal, which is meant for the remote process.
    #[prost(message, tag = "3")]
    Signal(Signal),
    /// A pidfd proxy has exited.
    #[prost(message, tag = "4")]
    Gone(ProxyExit),
    /// A placeholder (a local stand-in process) now holds this remote pid.
    #[prost(uint32, tag = "5")]
    Borne(u32),
    /// No placeholder (a local stand-in process) holds this remote pid any longer.
    #[prost(uint32, tag = "6")]
    Free(u32),
}

impl RemoteProcess {
    /// Gives `signal` the weakest credentials that can signal a process with these uids; no more is known of the sender.
    pub fn signalled_by(&self, signal: Signal) -> Signal {
        // Take the larger uid, so that the signal does not claim root if only one of the two is root.
        let uid = self.uid.max(self.saved_uid);
        Signal { sender_euid: uid, privileged: signal.privileged || uid == 0, ..signal }
    }
}

/// The exit of a pidfd proxy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ProxyExit {
    /// The proxy's pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The proxy was killed, so the remote process must get SIGKILL. Only older versions set this; newer ones send a `Signal`
    /// event.
    #[prost(bool, tag = "2")]
    pub killed: bool,
}

/// Between two nodes: a subscription to a process's exit, or the notification of that exit.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExitWatch {
    /// The watched process's pid.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The watched process's start time; 0 in the first request, matching any process with the pid.
    #[prost(uint64, tag = "2")]
    pub start_time: u64,
    /// The node that watches.
    #[prost(uint32, tag = "3")]
    pub watcher: u32,
    /// Set by the process's node when it has exited.
    #[prost(bool, tag = "4")]
    pub ended: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use prost::Message;

    #[test]
    fn who_signals_a_process_claims_no_more_than_he_must_have() {
        for (uid, saved_uid, claim) in [
            (0, 0, (0, true)),
            (0, 1000, (1000, false)),
            (1000, 0, (1000, false)),
            (1000, 1000, (1000, false)),
        ] {
            let signal =
                RemoteProcess { uid, saved_uid, ..RemoteProcess::default() }.signalled_by(Signal::default());
            assert_eq!((signal.sender_euid, signal.privileged), claim, "{uid} {saved_uid}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_make_a_message_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = PlaceholderRequest::decode(&bytes[..]);
            let _ = PlaceholderReport::decode(&bytes[..]);
            let _ = ExitWatch::decode(&bytes[..]);
            let _ = OrphanReason::decode(&bytes[..]);
        }
    }
}
