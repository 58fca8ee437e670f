//! Id maps for an ordinary user's local cluster. The user becomes root; subordinate ids (subuid(5)), if any, supply further users
//! for su(1), setuid programs and daemons that drop privileges.
//!
//! Only newuidmap(1) may write such a map, from outside the user namespace.

use crate::sys;
use std::io::{self, Write};
use std::process::{Child, Command, Stdio};

/// A uid map or gid map.
struct IdMap {
    /// The setuid helper that may write ranges into it.
    program: &'static str,
    /// The file that lists users' subordinate ranges.
    ranges: &'static str,
    /// The map's file in /proc.
    file: &'static str,
    /// The caller's own id.
    own: u32,
}

/// Makes the caller root of a new user namespace.
///
/// # Errors
/// User namespaces are not permitted.
pub(super) fn become_root() -> io::Result<()> {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let users = IdMap { program: "newuidmap", ranges: "/etc/subuid", file: "/proc/self/uid_map", own: uid };
    let groups = IdMap { program: "newgidmap", ranges: "/etc/subgid", file: "/proc/self/gid_map", own: gid };
    let name = sys::user_name(uid);
    let [writes_users, writes_groups] = [&users, &groups].map(|map| map.writer(uid, name.as_deref()));
    sys::unshare(libc::CLONE_NEWUSER)?;
    if !has_written(writes_groups) {
        std::fs::write("/proc/self/setgroups", "deny")?;
        groups.write_own()?;
    }
    if !has_written(writes_users) {
        users.write_own()?;
    }
    Ok(())
}

impl IdMap {
    /// Spawns a helper that stays outside the namespace and writes the map on a signal from its stdin; `None` without subordinate
    /// ids.
    fn writer(&self, uid: u32, name: Option<&str>) -> Option<Child> {
        let ranges = std::fs::read_to_string(self.ranges).ok()?;
        let (start, count) = range_of(&ranges, uid, name)?;
        let line = format!("read go && exec {} $PPID 0 {} 1 1 {start} {count}", self.program, self.own);
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &line])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .ok()
    }

    fn write_own(&self) -> io::Result<()> {
        std::fs::write(self.file, format!("0 {} 1", self.own))
    }
}

fn has_written(writer: Option<Child>) -> bool {
    let Some(mut writer) = writer else { return false };
    let told = writer.stdin.take().is_some_and(|mut stdin| stdin.write_all(b"go\n").is_ok());
    writer.wait().is_ok_and(|status| told && status.success())
}

/// The first range of a user in the text of subuid(5), by name or number: its start and length.
fn range_of(ranges: &str, uid: u32, name: Option<&str>) -> Option<(u32, u32)> {
    ranges.lines().find_map(|line| {
        let (who, range) = line.trim().split_once(':')?;
        let (start, count) = range.split_once(':')?;
        let is_his = Some(who) == name || who == uid.to_string();
        is_his.then(|| Some((start.parse().ok()?, count.parse().ok()?)))?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_found_by_name_or_number() {
        let ranges =
            "root:1:2\n# none\nalice:100000:65536\n1001:165536:7\nbroken:1\nbob:x:9\nbob:300000:10\n";
        for (uid, name, range) in [
            (1000, Some("alice"), Some((100_000, 65_536))),
            (1001, None, Some((165_536, 7))),
            (1002, Some("bob"), Some((300_000, 10))),
            (1003, Some("carol"), None),
            (100, None, None),
        ] {
            assert_eq!(range_of(ranges, uid, name), range, "{uid} {name:?}");
        }
    }
}
