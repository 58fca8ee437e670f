//! The file that tells which root a node view has.

/// Has the name of the shared root, if there is one.
pub const NAME: &str = "/run/ssi/root";

/// The name of the caller's shared root; empty for the host's.
pub(crate) fn name() -> String {
    std::fs::read_to_string(NAME).unwrap_or_default()
}
