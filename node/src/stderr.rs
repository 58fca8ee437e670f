//! Messages on standard error.

/// Prints a line to standard error and ignores failure: a long-running process's log may be on a full disk.
#[macro_export]
macro_rules! note {
    ($($part:tt)*) => {{
        use std::io::Write as _;
        // A single write, so that lines of concurrent writers do not interleave.
        let line = format!($($part)*) + "\n";
        let _ = std::io::stderr().write_all(line.as_bytes());
    }};
}
