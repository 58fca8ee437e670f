//! Requires `errors=panic` of the mounts on a kernel whose nodes withdraw after a disk error without being fenced.
//! Recovery from such a withdrawal has run only against a model of the kernel.
//!
//! The kernel shows a mount's options only after the mount has succeeded, and then it cannot be refused. So the options
//! are taken from the mount(8) that waits for its lockspace. Mounts by other programs, and remounts, are left to
//! `ssi doctor`.

use std::fs;
use std::path::Path;

const OPTION: &str = "errors=panic";
/// The kernel's entry point for mounting GFS2. It is called through a pointer, so it shows in the mounter's stack.
const MOUNT_FUNCTION: &str = "gfs2_get_tree";

fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// True if GFS2 is being mounted, and none of those mounts can have `errors=panic`.
///
/// Nothing tells which mounter waits for which lockspace. So one that may have the option admits all of them, since a
/// correct mount must never fail.
pub fn waiting_mounts_lack_panic(procfs: &Path) -> bool {
    let processes = procfs.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let mut mounters =
        processes.filter(|process| read(process.join("stack")).contains(MOUNT_FUNCTION)).peekable();
    mounters.peek().is_some() && mounters.all(|mounter| lacks_panic(&mounter))
}

/// True if the process is mount(8), and gets the option neither from its arguments nor from /etc/fstab.
fn lacks_panic(mounter: &Path) -> bool {
    let command = read(mounter.join("cmdline"));
    let arguments = Vec::from_iter(command.split_terminator('\0').skip(1));
    let names_table = |word: &&str| word.starts_with("-T") || word.starts_with("--fstab");
    if read(mounter.join("comm")) != "mount\n"
        || command.contains(OPTION)
        || arguments.iter().any(names_table)
    {
        return false;
    }
    // Given both a device and a directory, mount(8) does not read /etc/fstab.
    let has_both = arguments.iter().filter(|word| word.starts_with('/')).count() > 1
        && !arguments.iter().any(|word| word.starts_with("--options-"));
    let has_option = |line: &str| !line.trim_start().starts_with('#') && line.contains(OPTION);
    has_both || !read(mounter.join("root/etc/fstab")).lines().any(has_option)
}

/// The mount points of the shared GFS2 filesystems that lack `errors=panic`, from the text of /proc/mounts.
pub fn mounts_that_withdraw(mounts: &str) -> impl Iterator<Item = &str> {
    mounts.lines().filter_map(|line| {
        let [_, path, "gfs2", options, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
        let is_safe = options.split(',').any(|option| [OPTION, "lockproto=lock_nolock"].contains(&option));
        (!is_safe).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a mock procfs with these processes, each a command line and the function in which it waits.
    fn is_refused(processes: &[(&str, &str)], fstab: &str) -> bool {
        let procfs = tempfile::tempdir().unwrap();
        for (pid, (command, function)) in processes.iter().enumerate() {
            let process = procfs.path().join(pid.to_string());
            fs::create_dir_all(process.join("root/etc")).unwrap();
            for (name, text) in [
                ("comm", format!("{}\n", command.split(' ').next().unwrap())),
                ("cmdline", command.replace(' ', "\0") + "\0"),
                ("stack", format!("[<0>] {function}+0x1a/0x70\n")),
                ("root/etc/fstab", fstab.to_owned()),
            ] {
                fs::write(process.join(name), text).unwrap();
            }
        }
        waiting_mounts_lack_panic(procfs.path())
    }

    #[test]
    fn only_a_mount_that_is_known_to_lack_the_option_is_refused() {
        let (plain, panics) = ("/dev/b /b gfs2 noatime 0 0\n", "/dev/b /b gfs2 noatime,errors=panic 0 0\n");
        for (command, fstab, expected) in [
            ("mount -t gfs2 /dev/b /b", "", true),
            ("mount -t gfs2 /dev/b /b", panics, true),
            ("mount -t gfs2 -o noatime,errors=panic /dev/b /b", "", false),
            ("mount /b", plain, true),
            ("mount -a", &format!(" # {panics}"), true),
            ("mount /b", panics, false),
            ("mount --fstab other /b", plain, false),
            ("runtime /dev/b /b", "", false),
        ] {
            assert_eq!(is_refused(&[(command, MOUNT_FUNCTION)], fstab), expected, "{command}; {fstab}");
        }
        let (wrong, right) =
            (("mount /dev/a /a", MOUNT_FUNCTION), ("mount -oerrors=panic /dev/b /b", MOUNT_FUNCTION));
        let other = ("mount server:/c /c", "nfs_get_tree");
        assert!(
            is_refused(&[wrong, other], "") && !is_refused(&[wrong, right], "") && !is_refused(&[other], "")
        );
    }

    #[test]
    fn a_shared_mount_without_errors_panic_is_named() {
        let mounts = "/dev/a /a gfs2 rw,relatime 0 0\n/dev/b /b gfs2 rw,errors=panic 0 0\n\
                      /dev/c /c gfs2 rw,lockproto=lock_nolock 0 0\n/dev/d /d ext4 rw 0 0\n";
        assert_eq!(Vec::from_iter(mounts_that_withdraw(mounts)), ["/a"]);
    }
}
