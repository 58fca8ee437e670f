//! Recognises programs that use mpi4py.
//!
//! Python has its own output buffer, which the MPI library cannot set, so these ranks get a terminal as under Open MPI's
//! mpirun. Other programs keep a pipe: many change their output on a terminal, or refuse to write binary data to one.
//! `PYTHONUNBUFFERED` is no alternative, because with it a write that is interrupted by ^Z loses the rest of its data.

use crate::protocol::PlanApp;
use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// How much of a script is searched.
const HEAD_BYTES: u64 = 16 << 10;

fn contains(text: &[u8], word: &str) -> bool {
    text.windows(word.len()).any(|window| window == word.as_bytes())
}

/// Reads the start of a regular file. A pipe is not opened, because reading it would consume the program's data.
fn head(path: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    if path.is_file() {
        let _ = std::fs::File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    }
    head
}

/// True if `executable` is a Python script that names mpi4py, or is Python and its arguments or its script do.
pub fn uses_mpi4py(app: &PlanApp, executable: &Path) -> bool {
    if !executable.file_name().is_some_and(|name| name.as_bytes().starts_with(b"python")) {
        let script = head(executable);
        let first_line = script.split(|byte| *byte == b'\n').next().unwrap_or_default();
        return first_line.starts_with(b"#!")
            && contains(first_line, "python")
            && contains(&script, "mpi4py");
    }
    let cwd = Path::new(OsStr::from_bytes(&app.cwd));
    let mut files = app.argv[1..].iter().map(|word| cwd.join(OsStr::from_bytes(word)));
    app.argv[1..].iter().any(|word| contains(word, "mpi4py"))
        || files.find(|file| file.is_file()).is_some_and(|script| contains(&head(&script), "mpi4py"))
}
