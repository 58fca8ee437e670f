//! Propagates signal keys to the rest of the local foreground.
//!
//! While a remote command has our terminal, that is in raw mode, and only the remote pty turns keys into signals. But the calling
//! script, or make(1), is in the foreground too:
//!
//! - ^C and ^\\: when the command exits we learn whether it got such a signal, however it reacted, and send it to the rest of our
//!   group.
//! - ^Z: the command may handle it, so nothing stops before it does. `ssi-init` then stops the shadow (a remote task's stand-in on its home
//!   node), once our terminal is
//!   restored, and the rest of the group too if `KEY_PRESSED` is blocked.

use crate::sys::signal::{block, signal_others};
use crate::wire::placeholder::KEY_PRESSED;
use rustix::termios::{LocalModes, SpecialCodeIndex, Termios};

/// Our terminal's signal keys, and the signal of the last key typed.
#[derive(Debug, Default)]
pub(super) struct SignalKeys {
    codes: Vec<(u8, i32)>,
    pressed: Option<i32>,
}

impl SignalKeys {
    /// Reads the signal keys from a terminal's modes.
    pub fn of(modes: &Termios) -> SignalKeys {
        if !modes.local_modes.contains(LocalModes::ISIG) {
            return SignalKeys::default();
        }
        let code = |index| modes.special_codes[index];
        let codes = vec![
            (code(SpecialCodeIndex::VINTR), libc::SIGINT),
            (code(SpecialCodeIndex::VQUIT), libc::SIGQUIT),
            (code(SpecialCodeIndex::VSUSP), libc::SIGTSTP),
        ];
        SignalKeys { codes, pressed: None }
    }

    /// Records which signal, if any, the last of the typed bytes generates.
    pub fn typed(&mut self, bytes: &[u8]) {
        let Some(last) = bytes.last() else { return };
        let before = self.pressed;
        self.pressed = self.codes.iter().find(|(code, _)| code == last).map(|(_, signal)| *signal);
        if self.pressed != before {
            block(KEY_PRESSED, self.pressed == Some(libc::SIGTSTP));
        }
    }

    /// Clears the last key when the job continues.
    pub fn release(&mut self) {
        self.pressed = None;
        block(KEY_PRESSED, false);
    }

    /// After the command's exit, sends the rest of the foreground process group the signal `told`, which a key generated. An older node does not
    /// report that signal; then the last key typed counts if its signal is `killed_by`.
    pub fn share(&mut self, told: i32, killed_by: i32) {
        let seen = self.pressed.take().filter(|pressed| *pressed == killed_by);
        Some(told).filter(|told| *told != 0).or(seen).into_iter().for_each(signal_others);
    }

    /// For a task without a shadow: if the last key was ^Z, stops the rest of the foreground process group. The caller then stops itself.
    pub fn share_stop(&mut self) {
        if self.pressed.take() == Some(libc::SIGTSTP) {
            signal_others(libc::SIGTSTP);
        }
    }
}
