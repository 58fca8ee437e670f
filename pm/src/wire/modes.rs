//! Terminal modes (termios(3)) in wire form. Their values are the same on all supported Linux architectures.

use rustix::termios::{ControlModes, InputModes, LocalModes, OutputModes, SpecialCodeIndex, Termios};

/// The control characters, in wire order.
const CODES: [SpecialCodeIndex; 16] = [
    SpecialCodeIndex::VINTR,
    SpecialCodeIndex::VQUIT,
    SpecialCodeIndex::VERASE,
    SpecialCodeIndex::VKILL,
    SpecialCodeIndex::VEOF,
    SpecialCodeIndex::VTIME,
    SpecialCodeIndex::VMIN,
    SpecialCodeIndex::VSTART,
    SpecialCodeIndex::VSTOP,
    SpecialCodeIndex::VSUSP,
    SpecialCodeIndex::VEOL,
    SpecialCodeIndex::VREPRINT,
    SpecialCodeIndex::VDISCARD,
    SpecialCodeIndex::VWERASE,
    SpecialCodeIndex::VLNEXT,
    SpecialCodeIndex::VEOL2,
];

/// What stty(1) sets, but for the speed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TerminalModes {
    /// c_iflag.
    #[prost(uint32, tag = "1")]
    pub input: u32,
    /// c_oflag.
    #[prost(uint32, tag = "2")]
    pub output: u32,
    /// c_cflag.
    #[prost(uint32, tag = "3")]
    pub control: u32,
    /// c_lflag.
    #[prost(uint32, tag = "4")]
    pub local: u32,
    /// One byte for each of [`CODES`].
    #[prost(bytes = "vec", tag = "5")]
    pub codes: Vec<u8>,
}

impl TerminalModes {
    /// Converts a local terminal's modes.
    pub fn of(modes: &Termios) -> TerminalModes {
        TerminalModes {
            input: modes.input_modes.bits(),
            output: modes.output_modes.bits(),
            control: modes.control_modes.bits(),
            local: modes.local_modes.bits(),
            codes: CODES.iter().map(|code| modes.special_codes[*code]).collect(),
        }
    }

    /// Applies these modes to `modes`.
    pub fn set(&self, modes: &mut Termios) {
        modes.input_modes = InputModes::from_bits_retain(self.input);
        modes.output_modes = OutputModes::from_bits_retain(self.output);
        modes.control_modes = ControlModes::from_bits_retain(self.control);
        modes.local_modes = LocalModes::from_bits_retain(self.local);
        for (code, byte) in CODES.iter().zip(&self.codes) {
            modes.special_codes[*code] = *byte;
        }
    }
}
