//! Reading files of the real procfs, through a descriptor of its root, for this node and for its peers.

use super::FILE_BYTES_MAX;
use super::files::{BASIC, FILES, FileScope, file_index};
use super::following::{FOLLOW, verified_path};
use super::stat::StatFields;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

/// Followed by a number, the name of the list `fd` with only that descriptor. The list is empty if it is not open.
pub(super) const ONE_FD: &str = "fd=";

/// What process `pid` shows under `name` to a reader with this uid and gid: a file's contents (`stat`, `task/<tid>/stat`,
/// `fdinfo/<fd>`), a link's target (`exe`, `cwd`, `root`, `fd/<fd>`), or a list with one entry per line. `task` lists threads,
/// and `fd` descriptors with their access mode (1 read, 2 write, 3 both).
///
/// # Errors
/// ENOENT for a name that is not offered, ESRCH if there is no such process, EACCES if the reader fails the ptrace access check,
/// EFBIG above `FILE_BYTES_MAX`, or the kernel's error.
pub fn read_file(procfs: BorrowedFd<'_>, pid: u32, name: &str, uid: u32, gid: u32) -> Result<Vec<u8>, Errno> {
    if let Some(link) = name.strip_prefix(FOLLOW) {
        return verified_path(procfs, pid, link, (uid, gid));
    }
    let dir = open_dir(procfs, &pid.to_string()).map_err(gone)?;
    let reader = ReaderIds { uid, gid };
    match name.split_once('/') {
        None if name == "task" => numbers(dir.as_fd(), "task").map(|tids| lines(tids.iter())),
        None if name == "fd" => descriptors(dir.as_fd(), None, reader),
        None => match name.strip_prefix(ONE_FD).and_then(|fd| parse_fd(fd.as_bytes())) {
            Some(fd) => descriptors(dir.as_fd(), Some(fd), reader),
            None => read_of(dir.as_fd(), name, FileScope::Process, reader),
        },
        Some(("task", rest)) => {
            let (tid, name) = rest.split_once('/').ok_or(Errno::NOENT)?;
            let tid = parse_pid(tid.as_bytes()).ok_or(Errno::NOENT)?;
            let dir = open_dir(dir.as_fd(), &format!("task/{tid}")).map_err(gone)?;
            read_of(dir.as_fd(), name, FileScope::Thread, reader)
        }
        Some((kind @ ("fd" | "fdinfo"), fd)) => {
            let fd = parse_fd(fd.as_bytes()).ok_or(Errno::NOENT)?;
            reader.check_ptrace_access(dir.as_fd())?;
            match kind {
                "fd" => {
                    rustix::fs::readlinkat(&dir, format!("fd/{fd}"), Vec::new()).map(|text| text.into_bytes())
                }
                _ => read_at(dir.as_fd(), &format!("fdinfo/{fd}")),
            }
        }
        Some(_) => Err(Errno::NOENT),
    }
}

/// The ids of a reader of /proc.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReaderIds {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl ReaderIds {
    /// True if this reader is root, or this owner.
    pub(crate) fn may_look(self, owner: (u32, u32)) -> bool {
        self.uid == 0 || (self.uid, self.gid) == owner
    }

    /// The ptrace access check for the process or thread with this directory. It uses the owner of `fd`: the directory itself
    /// always has the effective ids, but its entries belong to root if the process is not dumpable.
    pub(super) fn check_ptrace_access(self, dir: BorrowedFd<'_>) -> Result<(), Errno> {
        if self.uid == 0 {
            return Ok(());
        }
        let owner = rustix::fs::statat(dir, "fd", AtFlags::SYMLINK_NOFOLLOW).map_err(gone)?;
        if self.may_look((owner.st_uid, owner.st_gid)) { Ok(()) } else { Err(Errno::ACCESS) }
    }
}

/// One of [`FILES`] in the directory of a process or thread.
pub(crate) fn read_of(
    dir: BorrowedFd<'_>,
    name: &str,
    of: FileScope,
    reader: ReaderIds,
) -> Result<Vec<u8>, Errno> {
    let file = FILES[usize::from(file_index(name).ok_or(Errno::NOENT)?)];
    if !file.is_in(of == FileScope::Thread) {
        return Err(Errno::NOENT);
    }
    if file.guarded {
        reader.check_ptrace_access(dir)?;
    }
    // Kernel addresses are hidden even from the owner.
    if file.name == "stack" && reader.uid != 0 {
        return Err(Errno::ACCESS);
    }
    if file.link {
        let target = rustix::fs::readlinkat(dir, file.name, Vec::new()).map_err(gone)?;
        return Ok(target.into_bytes());
    }
    let content = read_at(dir, file.name).map_err(gone)?;
    match file.name {
        "stat" if reader.check_ptrace_access(dir).is_err() => Ok(mask_stat(&content)),
        "wchan" if reader.check_ptrace_access(dir).is_err() => Ok(b"0".to_vec()),
        _ => Ok(content),
    }
}

/// Masks the addresses and exit code in `stat`, as the kernel does for a reader that fails the ptrace access check.
pub(crate) fn mask_stat(stat: &[u8]) -> Vec<u8> {
    const CODE: [usize; 2] = [26, 27];
    const HIDDEN: [usize; 12] = [28, 29, 30, 35, 45, 46, 47, 48, 49, 50, 51, 52];
    let Some(mut fields) = StatFields::parse(stat.trim_ascii_end()) else { return stat.to_vec() };
    for field in CODE {
        if fields.text(field).is_some_and(|value| value != b"0") {
            fields.set(field, b"1");
        }
    }
    HIDDEN.into_iter().for_each(|field| fields.set(field, b"0"));
    [fields.join(), b"\n".to_vec()].concat()
}

/// The descriptors of the process with this directory: all of them, or `only` one.
fn descriptors(dir: BorrowedFd<'_>, only: Option<u32>, reader: ReaderIds) -> Result<Vec<u8>, Errno> {
    reader.check_ptrace_access(dir)?;
    let access = |fd: &u32| {
        let link = rustix::fs::statat(dir, format!("fd/{fd}"), AtFlags::SYMLINK_NOFOLLOW).ok()?;
        Some(format!("{fd} {}", (link.st_mode >> 8 & 1) | (link.st_mode >> 6 & 2)))
    };
    let wanted = only.map_or_else(|| numbers(dir, "fd"), |fd| Ok(vec![fd]))?;
    Ok(lines(wanted.iter().filter_map(access)))
}

fn lines(entries: impl Iterator<Item = impl std::fmt::Display>) -> Vec<u8> {
    entries.map(|entry| format!("{entry}\n")).collect::<String>().into_bytes()
}

/// The names in a directory that are numbers, ascending.
pub(crate) fn numbers(dir: BorrowedFd<'_>, path: &str) -> Result<Vec<u32>, Errno> {
    let names = entry_names(dir, path).map_err(gone)?;
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| parse_fd(name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Owner (uid, gid) of the directory of the process `pid`, `None` if there is no such process.
pub(crate) fn owner(procfs: BorrowedFd<'_>, pid: u32) -> Option<(u32, u32)> {
    let stat = rustix::fs::statat(procfs, pid.to_string(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some((stat.st_uid, stat.st_gid))
}

/// The target of `exe`, `cwd` or `root` (`name`) of the local process `pid`, as a path that a reader with this uid and gid can follow. `None` if
/// only the kernel's own link reaches the file: the process is in another mount namespace than the view's pid 1, has another root, or the file was
/// deleted.
pub(crate) fn local_link(
    procfs: BorrowedFd<'_>,
    pid: u32,
    name: &str,
    uid: u32,
    gid: u32,
) -> Result<Option<Vec<u8>>, Errno> {
    let text = read_file(procfs, pid, name, uid, gid)?;
    let link = |path: String| rustix::fs::readlinkat(procfs, path, Vec::new()).ok();
    let table = |pid: u32| {
        super::MountTable::parse(&read_at(procfs, &format!("{pid}/mountinfo")).unwrap_or_default())
    };
    let same_mounts = link(format!("{pid}/ns/mnt"))
        .is_some_and(|mounts| Some(mounts) == link("1/ns/mnt".to_owned()))
        || table(pid).only_borrows_over(&table(1));
    let same_root = link(format!("{pid}/root")).is_some_and(|root| root.as_bytes() == b"/");
    let there = text.starts_with(b"/") && !text.ends_with(b" (deleted)");
    Ok((same_mounts && same_root && there).then_some(text))
}

/// The names in the directory `path` below `dir`, without `.` and `..`, in the kernel's order.
pub(crate) fn entry_names(dir: BorrowedFd<'_>, path: &str) -> Result<Vec<Vec<u8>>, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let entries = Dir::new(rustix::fs::openat(dir, path, flags, Mode::empty())?)?;
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            names.push(name.to_vec());
        }
    }
    Ok(names)
}

/// A pid as procfs writes it: digits, no leading zero.
pub(crate) fn parse_pid(name: &[u8]) -> Option<u32> {
    let starts_well = matches!(name.first(), Some(b'1'..=b'9'));
    let digits = starts_well && name.len() <= 8 && name.iter().all(u8::is_ascii_digit);
    let pid = digits.then(|| str::from_utf8(name).ok()?.parse().ok())??;
    (pid < base::regions::PID_LIMIT).then_some(pid)
}

/// A descriptor's number as procfs writes it.
pub(crate) fn parse_fd(name: &[u8]) -> Option<u32> {
    if name == b"0" { Some(0) } else { parse_pid(name) }
}

pub(super) fn open_dir(dir: BorrowedFd<'_>, path: &str) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(dir, path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
}

/// Maps ENOENT to ESRCH, which is what an exited process's open files return.
pub(super) fn gone(errno: Errno) -> Errno {
    if errno == Errno::NOENT { Errno::SRCH } else { errno }
}

/// Reads a whole file. Most are shorter than a page, and the basic files are generated in one go, so for them a short read is the
/// end.
pub(super) fn read_at(dir: BorrowedFd<'_>, name: &str) -> Result<Vec<u8>, Errno> {
    let file = rustix::fs::openat(dir, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut chunk = [0; 4_096];
    let mut content = Vec::new();
    loop {
        let count = rustix::io::retry_on_intr(|| rustix::io::read(&file, &mut chunk))?;
        content.extend_from_slice(&chunk[..count]);
        if content.len() > FILE_BYTES_MAX {
            return Err(Errno::FBIG);
        }
        if count == 0 || count < chunk.len() && (BASIC.contains(&name) || name == "environ") {
            return Ok(content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn procfs() -> OwnedFd {
        rustix::fs::open("/proc", OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).unwrap()
    }

    #[test]
    fn files_are_given_to_those_who_may_see_them() {
        let (procfs, me) = (procfs(), std::process::id());
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let read = |name: &str, uid| read_file(procfs.as_fd(), me, name, uid, gid);
        assert!(read("stat", 12_345).is_ok());
        assert!(read("environ", uid).is_ok() && read("environ", 0).is_ok());
        assert_eq!(read("environ", 12_345), Err(Errno::ACCESS));
        assert_eq!(
            read("exe", uid).unwrap(),
            std::env::current_exe().unwrap().into_os_string().into_encoded_bytes()
        );
        assert!(
            String::from_utf8(read("task", uid).unwrap()).unwrap().lines().any(|tid| tid == me.to_string())
        );
        assert!(read(&format!("task/{me}/stat"), uid).unwrap().starts_with(me.to_string().as_bytes()));
        for bad in [
            "mem",
            "../1/stat",
            "task/../environ",
            "task/1/../stat",
            "task/",
            "",
            "fd/x",
            "fd/../mem",
            "root/etc/shadow",
            "children",
            "follow=stat",
            "follow=fd/../mem",
            "follow=follow=cwd",
        ] {
            assert!(matches!(read(bad, 0), Err(Errno::NOENT | Errno::SRCH)), "{bad}");
        }
    }

    #[test]
    fn one_descriptor_is_listed_alone_and_only_for_its_owner() {
        let (procfs, me) = (procfs(), std::process::id());
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let read = |fd: &str, uid| read_file(procfs.as_fd(), me, &format!("{ONE_FD}{fd}"), uid, gid);
        let written = std::fs::File::create("/dev/null").unwrap();
        let fd = rustix::fd::AsRawFd::as_raw_fd(&written).to_string();
        assert_eq!(read(&fd, uid), Ok(format!("{fd} 2\n").into_bytes()));
        assert_eq!(read("999999", uid), Ok(Vec::new()));
        assert_eq!(read(&fd, 12_345), Err(Errno::ACCESS));
        for bad in ["", "x", "..", "0/..", "-1"] {
            assert_eq!(read(bad, uid), Err(Errno::NOENT), "{bad}");
        }
    }

    #[test]
    fn another_users_stat_is_as_the_kernel_would_show_it() {
        let stat = b"7 (a b) S 1 7 7 0 -1 4194304 85 0 0 0 0 1 0 0 20 0 1 0 901 2400 220 18446744073709551615 94 95 140 0 0 0 0 0 2 1 0 0 17 1 0 0 0 0 0 96 97 98 141 142 143 144 3\n";
        let shown = b"7 (a b) S 1 7 7 0 -1 4194304 85 0 0 0 0 1 0 0 20 0 1 0 901 2400 220 18446744073709551615 1 1 0 0 0 0 0 0 2 0 0 0 17 1 0 0 0 0 0 0 0 0 0 0 0 0 0\n";
        assert_eq!(String::from_utf8(mask_stat(stat)).unwrap(), str::from_utf8(shown).unwrap());
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let mut sleep = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = sleep.id();
        // Wait until it sleeps, after which no field changes.
        while !std::fs::read_to_string(format!("/proc/{pid}/wchan")).unwrap().contains("sleep") {
            std::thread::yield_now();
        }
        let other = std::process::Command::new("setpriv")
            .args(["--reuid=12345", "--regid=12345", "--clear-groups", "cat", &format!("/proc/{pid}/stat")])
            .output()
            .unwrap();
        let read = read_file(procfs().as_fd(), pid, "stat", 12_345, 12_345).unwrap();
        sleep.kill().unwrap();
        sleep.wait().unwrap();
        assert_eq!(String::from_utf8(read).unwrap(), String::from_utf8(other.stdout).unwrap());
    }
}
