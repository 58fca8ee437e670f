//! Files that the kernel writes as they are read, such as those of /proc.

use base::status::StatusFile;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The initial buffer size, larger than nearly all /proc files.
const USUAL_BYTES: usize = 8 << 10;

/// Reads a whole file, usually in one call. Its size is unknown, so `std::fs::read` would need eight.
pub(crate) fn read_all(mut file: File) -> io::Result<Vec<u8>> {
    let mut text = vec![0; USUAL_BYTES];
    let length = file.read(&mut text)?;
    text.truncate(length);
    if length == USUAL_BYTES {
        file.read_to_end(&mut text)?;
    }
    Ok(text)
}

/// As `read_all`, as text.
pub(crate) fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read_all(File::open(path)?)?;
    // Decode lossily, because process names and paths may hold any bytes.
    Ok(String::from_utf8(text).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Reads a `status` file. The result is empty if the process is gone.
pub(crate) fn read_status(path: impl AsRef<Path>) -> StatusFile {
    StatusFile(read_text(path).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_and_short_files_are_read_whole() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for length in [0, 1, USUAL_BYTES - 1, USUAL_BYTES, 3 * USUAL_BYTES] {
            std::fs::write(file.path(), "x".repeat(length)).unwrap();
            assert_eq!(read_text(file.path()).unwrap().len(), length);
        }
    }
}
