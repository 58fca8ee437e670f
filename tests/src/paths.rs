//! Paths that depend on where the clone lies. They may contain spaces, and other users may be unable to reach them.

use crate::ssi_binary;
use std::path::{Path, PathBuf};

/// A path as one word of a shell script.
pub fn quoted(path: impl AsRef<Path>) -> String {
    let text = path.as_ref().to_str().expect("the path is UTF-8");
    shlex::try_quote(text).expect("a path has no NUL").into_owned()
}

/// The tree that xtask unpacks as `target/NAME`, whether it exists or not. Of some trees, `cargo xtask test` provides
/// a copy that all users can reach and whose path needs no quoting; this returns that copy.
pub fn unpacked(name: &str) -> PathBuf {
    let copy = std::env::var_os("SSI_TEST_TOOLS").map(|tools| Path::new(&tools).join(name));
    let original = || ssi_binary().ancestors().nth(2).expect("ssi is in target/PROFILE").join(name);
    copy.filter(|copy| copy.exists()).unwrap_or_else(original)
}
