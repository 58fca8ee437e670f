//! Runs system calls with a caller's credentials, so that the owner's kernel decides on permissions, ownership and quotas.

use crate::sys;
use crate::wire::Credentials;
use rustix::fs::Mode;
use rustix::io::Result;
use rustix::thread::{CapabilitySet, CapabilitySets};
use std::sync::LazyLock;

static OWN: LazyLock<Result<(Credentials, CapabilitySets)>> = LazyLock::new(|| {
    let sets = rustix::thread::capabilities(None)?;
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let groups = rustix::process::getgroups()?.into_iter().map(|group| group.as_raw()).collect();
    Ok((Credentials { uid, gid, groups, capabilities: sets.effective.bits() }, sets))
});

thread_local! {
    static OWN_UMASK: Result<()> = sys::unshare_directories();
}

/// Gives a thread its own credentials back, also after a panic.
struct Restore<F: Fn() -> Result<()>>(F);

impl<F: Fn() -> Result<()>> Drop for Restore<F> {
    fn drop(&mut self) {
        if let Err(errno) = (self.0)() {
            tracing::error!("a thread cannot get its credentials back: {errno}");
            std::process::abort();
        }
    }
}

impl Credentials {
    /// Runs `work` on this thread with these credentials. The real and effective ids stay, so the user cannot signal the thread.
    pub fn apply<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let (own, sets) = OWN.as_ref().map_err(|errno| *errno)?;
        if self == own {
            return work();
        }
        let set_groups = |groups| if self.groups == own.groups { Ok(()) } else { sys::set_groups(groups) };
        set_groups(&self.groups)?;
        let _restore = Restore(|| {
            sys::set_file_ids(own.uid, own.gid)?;
            rustix::thread::set_capabilities(None, *sets)?;
            set_groups(&own.groups)
        });
        sys::set_file_ids(self.uid, self.gid)?;
        let effective = CapabilitySet::from_bits_retain(self.capabilities) & sets.permitted;
        rustix::thread::set_capabilities(None, CapabilitySets { effective, ..*sets })?;
        work()
    }
}

/// Sets this thread's umask.
pub fn set_umask(umask: u32) -> Result<()> {
    OWN_UMASK.with(|unshared| unshared.map(|()| _ = rustix::process::umask(Mode::from_raw_mode(umask))))
}
