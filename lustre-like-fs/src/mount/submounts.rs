//! Finds the paths of this filesystem that other mounts rely on, in proc_pid_mountinfo(5). Pure.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// A path as the table spells it.
pub fn escaped(path: &[u8]) -> PathBuf {
    let spell = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    OsString::from_vec(path.iter().flat_map(spell).collect()).into()
}

/// The [`escaped`] paths, from the filesystem's top, that are mounted on or bound elsewhere.
pub fn paths(table: &[u8]) -> Vec<PathBuf> {
    let (mut own, mut points) = (HashMap::new(), Vec::new());
    for line in table.split(|byte| *byte == b'\n') {
        let fields: Vec<_> = line.split(|byte| *byte == b' ').map(OsStr::from_bytes).collect();
        if let [id, parent, _, root, point, .., kind, source, _] = fields[..] {
            points.push((parent, Path::new(point)));
            own.extend((kind == "fuse" && source == "ssi").then_some((id, (Path::new(root), point))));
        }
    }
    let covered = points.into_iter().filter_map(|(parent, point)| {
        let (root, top) = own.get(parent)?;
        Some(root.join(point.strip_prefix(top).ok()?))
    });
    covered.chain(own.values().map(|(root, _)| root.into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_is_found_through_a_bind_mount() {
        let table = br"3 2 8:1 /own /var/a\040b rw - ext4 /dev/sda rw
2 1 0:9 /tree/var /var rw shared:1 - fuse ssi rw
4 3 0:7 / /var/a\040b/c rw - tmpfs ssi rw
";
        assert_eq!(paths(table), [escaped(b"/tree/var/a b"), "/tree/var".into()]);
    }
}
