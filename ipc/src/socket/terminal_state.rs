//! What a substitute has told the real terminal on the other node, and what it must tell it next. Pure.

use crate::wire::TerminalState;
use bytes::Buf;
use std::time::Duration;

/// A program that keeps line editing on gets keys only after this time, so that a short command leaves type-ahead alone.
const INPUT_DELAY: Duration = Duration::from_millis(500);

/// The kernel's `termios`.
#[derive(Clone, PartialEq)]
pub struct Modes(pub Vec<u8>);

impl Modes {
    const OUTPUT: usize = 4;
    const LOCAL: usize = 12;

    fn flags(&self, at: usize) -> u32 {
        (&self.0[at..]).get_u32_le()
    }

    pub fn has_extproc(&self) -> bool {
        self.flags(Modes::LOCAL) & libc::EXTPROC != 0
    }

    pub fn with_extproc(mut self, is_on: bool) -> Modes {
        let flags = self.flags(Modes::LOCAL) & !libc::EXTPROC | if is_on { libc::EXTPROC } else { 0 };
        self.0[Modes::LOCAL..][..4].copy_from_slice(&flags.to_le_bytes());
        self
    }

    /// Removes the carriage returns that the real terminal will add again.
    pub fn unprocessed(&self, output: Vec<u8>) -> Vec<u8> {
        if !self.flags(Modes::OUTPUT) & (libc::OPOST | libc::ONLCR) != 0 {
            return output;
        }
        (0..output.len()).filter(|at| !output[*at..].starts_with(b"\r\n")).map(|at| output[at]).collect()
    }
}

/// The modes that the real terminal has, and whether it sends input.
#[derive(PartialEq)]
pub struct RealTerminal {
    pub modes: Modes,
    pub sends_input: bool,
}

impl RealTerminal {
    /// The state that suits a substitute of this age with these modes. A change of the modes shows that the program
    /// wants keys, so that ends the delay.
    pub fn wanted(&self, modes: Modes, is_open: bool, age: Duration) -> RealTerminal {
        let sends_input = is_open && (self.sends_input || modes != self.modes || age >= INPUT_DELAY);
        RealTerminal { modes, sends_input }
    }

    /// The message that takes the terminal to the state `wanted`.
    pub fn change_to(&self, wanted: &RealTerminal) -> TerminalState {
        let modes = if wanted.modes == self.modes { Vec::new() } else { wanted.modes.0.clone() };
        TerminalState { modes, size: Vec::new(), wants_input: wanted.sends_input }
    }

    /// The time after which [`RealTerminal::wanted`] may differ although the program has done nothing.
    pub fn timeout(&self) -> Duration {
        if self.sends_input { Duration::MAX } else { INPUT_DELAY }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_sent_after_the_delay_or_a_change_of_modes_and_until_the_close() {
        let (cooked, raw) = (Modes(vec![1; 16]), Modes(vec![0; 16]));
        let first = RealTerminal { modes: cooked.clone(), sends_input: false };
        assert!(first.wanted(cooked.clone(), true, INPUT_DELAY / 2) == first);
        let late = first.change_to(&first.wanted(cooked, true, INPUT_DELAY));
        assert!(late.wants_input && late.modes.is_empty());
        let second = first.wanted(raw.clone(), true, Duration::ZERO);
        assert!(second.sends_input && first.change_to(&second).modes == raw.0);
        assert!(second.wanted(raw.clone(), true, Duration::ZERO) == second);
        assert!(!second.wanted(raw, false, INPUT_DELAY).sends_input);
    }
}
