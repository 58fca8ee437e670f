//! An open that cannot follow a link to the stand-in is failed by the mount, and repeated here with the stand-in's path.

use base::status::StatusFile;
use forwarder::NodeView;
use lustre_like_fs::mount::ipc::REDIRECTED;
use pm::sys::ptrace::returning::ReturningThread;
use rustix::io::Result;
use std::fs;
use std::path::{Path, PathBuf};

/// Our id for the thread that has this one in the view. Blocks.
pub fn find_thread(view: NodeView, thread: u32) -> Option<u32> {
    let namespace = |process: &Path| fs::read_link(process.join("ns/pid")).ok();
    let wanted = namespace(&view.path(&format!("/run/ssi/localproc/{thread}")))?;
    let entries = |directory: PathBuf| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let processes = entries("/proc".into()).filter(|process| namespace(process).as_ref() == Some(&wanted));
    processes.flat_map(|process| entries(process.join("task"))).find_map(|task| {
        let status = StatusFile::new(fs::read(task.join("status")).ok()?);
        let mut ids = status.ids("NSpid");
        ids.next().filter(|_| ids.next() == Some(thread))
    })
}

pub fn open_instead(opener: &ReturningThread, path: &str) -> Result<u64> {
    if opener.result() != Err(REDIRECTED) {
        return opener.result();
    }
    let (number, mut arguments) = opener.own_call();
    let has_directory = matches!(number, libc::SYS_openat | libc::SYS_openat2);
    arguments[usize::from(has_directory)] = opener.push(&[path.as_bytes(), b"\0"].concat())?;
    opener.call_and_wait(number, &arguments)
}
