//! The runner's calls that have no safe wrapper: detaching, accounts, and changing user in a child.
#![allow(unsafe_code)]

use rustix::process::{Gid, Uid};
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

const ENTRY_BYTES_MAX: usize = 16 << 10;
/// The kernel's maximum.
const GROUPS_MAX: usize = 65_536;

/// Continues in a child, in a session of its own and without standard streams. The parent exits.
pub fn detach() -> io::Result<()> {
    // SAFETY: the runner has only one thread so far.
    if unsafe { libc::daemon(1, 0) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Starts a thread without the process's signals and descriptors, of which `work` must use none. If it hangs on a disk while the
/// runner is killed, the runner's sockets still close.
pub fn spawn_isolated(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let isolated = move || {
        // SAFETY: the set is filled before its use, and the descriptors are closed only in this thread's copy of the table.
        unsafe {
            let mut all = std::mem::zeroed();
            libc::sigfillset(&mut all);
            libc::pthread_sigmask(libc::SIG_BLOCK, &all, std::ptr::null_mut());
            libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE);
        }
        work();
    };
    std::thread::Builder::new().spawn(isolated).map(drop)
}

/// Gives `command` the mark of a health check.
pub fn mark_as_check(command: &mut Command) {
    // SAFETY: between fork and exec the closure only makes system calls.
    unsafe { command.pre_exec(|| Ok(crate::mark::set_check()?)) };
}

/// A user, as this node knows it.
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub home: String,
}

impl Account {
    /// Looks up a name or a number. A number needs no account, and then gets the group `gid`, or else its own number.
    pub fn find(user: &str, gid: Option<u32>) -> Option<Account> {
        let number = user.parse::<u32>().ok().filter(|uid| *uid != u32::MAX);
        Account::look_up(&CString::new(user).ok()?, number).or_else(|| {
            let uid = number?;
            Some(Account {
                name: user.into(),
                uid,
                gid: gid.unwrap_or(uid),
                groups: Vec::new(),
                home: "/".into(),
            })
        })
    }

    fn look_up(name: &CStr, number: Option<u32>) -> Option<Account> {
        let (mut buffer, mut found) = (vec![0; ENTRY_BYTES_MAX], std::ptr::null_mut());
        let (mut groups, mut count) = (vec![0; GROUPS_MAX], GROUPS_MAX as i32);
        // SAFETY: each buffer has the length that is passed with it, and the strings of `entry` point into `buffer`.
        unsafe {
            let mut entry: libc::passwd = std::mem::zeroed();
            let (start, length) = (buffer.as_mut_ptr(), buffer.len());
            let failed = match number {
                Some(uid) => libc::getpwuid_r(uid, &mut entry, start, length, &mut found),
                None => libc::getpwnam_r(name.as_ptr(), &mut entry, start, length, &mut found),
            };
            if failed != 0 || found.is_null() {
                return None;
            }
            libc::getgrouplist(entry.pw_name, entry.pw_gid, groups.as_mut_ptr(), &mut count);
            groups.truncate(count.try_into().ok()?);
            let text = |text| CStr::from_ptr(text).to_string_lossy().into_owned();
            let (name, home) = (text(entry.pw_name), text(entry.pw_dir));
            Some(Account { name, uid: entry.pw_uid, gid: entry.pw_gid, groups, home })
        }
    }

    /// Makes `command` start a session as this user, in a directory that the user must be able to enter.
    pub fn apply(&self, command: &mut Command, directory: &str) -> io::Result<()> {
        let (uid, gid, directory) =
            (Uid::from_raw(self.uid), Gid::from_raw(self.gid), CString::new(directory)?);
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        let become_user = move || {
            rustix::process::setsid()?;
            pm::sys::isolation::new_session_keyring(uid.as_raw())?;
            // A user namespace with a single user forbids setgroups, and has nothing to drop.
            if let Err(errno) = rustix::thread::set_thread_groups(&groups)
                && uid != rustix::process::geteuid()
            {
                return Err(errno.into());
            }
            rustix::thread::set_thread_res_gid(gid, gid, gid)?;
            rustix::thread::set_thread_res_uid(uid, uid, uid)?;
            Ok(rustix::process::chdir(directory.as_c_str())?)
        };
        // SAFETY: between fork and exec the closure only makes system calls.
        unsafe { command.pre_exec(become_user) };
        Ok(())
    }
}
