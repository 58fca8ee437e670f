//! Paths and times as the commands for the trash, snapshots and backups take and show them.

use super::below_mount;
use crate::Error;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// A path below the mount. Symbolic links in its directories are resolved as far as those exist.
pub fn resolved_below_mount(path: &Path) -> Result<Vec<u8>, Error> {
    let absolute = std::path::absolute(path).map_err(Error::step("find the working directory"))?;
    let resolve = |above: &Path| -> Option<PathBuf> {
        Some(
            above
                .canonicalize()
                .ok()
                .filter(|above| above.is_dir())?
                .join(absolute.strip_prefix(above).ok()?),
        )
    };
    below_mount(&absolute.ancestors().find_map(resolve).unwrap_or_else(|| absolute.clone()))
}

/// A name as one line of text, with backslash escapes for control characters and for bytes that are not UTF-8.
pub fn escaped(name: &[u8]) -> String {
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_control() || letter == '\\' {
                text.extend(letter.escape_default())
            } else {
                text.push(letter)
            }
        }
        chunk.invalid().iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    }
    text
}

/// The path in the node view of one that is relative to the root of the filesystem.
pub fn in_view(path: &[u8]) -> String {
    format!("/ssi{}", escaped(path))
}

/// Nanoseconds since 1970 in UTC, as RFC 3339 writes them.
pub fn timestamp(nanos: i64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(nanos.max(0).unsigned_abs()))
        .to_string()
}
