//! What earlier releases need: aliases for the names that 0.1 exported, and the output files of their checkpoints.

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

/// The shell function `keep_for_old_release LOG RECORD IS_SHARED`, which succeeds if the log must be kept.
///
/// After a reload, the node view still has the commands of release 0.4, so this writes that release's lines. The
/// checkpoints of release 0.3's jobs have made no claims, so each counts as one.
pub(crate) const KEEP_FOR_OLD_RELEASE: &str = r#"keep_for_old_release() {
    for claim in "$2" "$PBS_O_WORKDIR"/job*.*.checkpoint; do
        [ -f "$claim" ] || continue
        [ ! -L "$2" ] && echo "+$PBS_JOBID" >>"$2" && [ -z "$3" ] || return 0
        [ "$claim" != "$2" ] || grep -q '^[/=-]' "$2" || return 0
        (while read -r image; do [ ! -e "$image" ] || exit 0; done; exit 1) <"$2" ||
            echo "=>> PBS: the output above was kept for a checkpoint; job $PBS_JOBID follows" >>"$1"
        echo "=$(wc -c <"$1") $(tail -c 64 "$1" | od -An -v -tx1 | tr -d ' \n')" >>"$2"
        return 0
    done
    return 1
}
"#;

pub mod root {
    pub use crate::JobNumber as Number;
    pub use crate::JobPayload as Payload;
    pub use crate::NodeAllocation as Slot;
    pub use crate::ResourceChunk as Chunk;
}
