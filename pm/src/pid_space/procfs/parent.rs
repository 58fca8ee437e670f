//! Shows a job agent as the child of its launcher. To the kernel its parent is `ssi-init`.

use super::stat::{PARENT, StatFields};
use crate::wire::peer::ProcessRow;

/// The files of a process that name its parent.
pub(crate) const FILES: [&str; 2] = ["stat", "status"];

/// The content of the file `name` with `parent`, if given, in place of the real one.
pub(crate) fn file(name: &str, content: Vec<u8>, parent: Option<u32>) -> Vec<u8> {
    let Some(parent) = parent.map(|pid| pid.to_string()) else { return content };
    match (name, StatFields::parse(&content)) {
        ("stat", Some(mut fields)) => {
            fields.set(PARENT, parent.as_bytes());
            fields.join()
        }
        ("status", _) => {
            let new = format!("PPid:\t{parent}\n");
            let lines = content.split_inclusive(|byte| *byte == b'\n');
            lines
                .flat_map(|line| if line.starts_with(b"PPid:") { new.as_bytes() } else { line })
                .copied()
                .collect()
        }
        _ => content,
    }
}

/// A row of the process table with `parent`, if given, in place of the real one.
pub(crate) fn row(mut row: ProcessRow, parent: Option<u32>) -> ProcessRow {
    if parent.is_some() {
        row.stat = file("stat", row.stat.into(), parent).into();
        row.status = file("status", row.status.into(), parent).into();
    }
    row
}
