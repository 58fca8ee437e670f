//! What earlier releases need: aliases for the names that 0.1 exported, and the output files of 0.3's checkpoints.

/// True if the script has the command `ssi restart`. Release 0.3 kept the output of such a job, and neither its
/// checkpoints nor its commands, which stay in the node view after a reload, make a claim to it.
pub(crate) fn may_restart_old_checkpoint(script: &[u8]) -> bool {
    let script = String::from_utf8_lossy(script);
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let is_separator = |letter: char| letter.is_whitespace() || "'\"\\;&|(`".contains(letter);
    let words: Vec<&str> =
        lines.flat_map(|line| line.split(is_separator)).filter(|word| !word.is_empty()).collect();
    words.windows(2).any(|pair| pair[0].rsplit('/').next() == Some("ssi") && pair[1] == "restart")
}

pub mod root {
    pub use crate::JobNumber as Number;
    pub use crate::JobPayload as Payload;
    pub use crate::NodeAllocation as Slot;
    pub use crate::ResourceChunk as Chunk;
}
