//! Delays or fails the system calls of a running process, through strace.

use ssi_tests::wait_until;
use std::process::{Child, Command};
use std::time::Duration;

const ATTACH_LIMIT: Duration = Duration::from_secs(30);

/// It lasts until it is dropped.
pub struct Injection(Child);

impl Injection {
    /// `effect` has the form of strace's `--inject`. With a `path`, only the calls that name it are affected.
    pub fn start(pid: i32, calls: &str, effect: &str, path: Option<&str>) -> Injection {
        let mut strace = Command::new("strace");
        strace.args(["-fqq", "-o/dev/null", &format!("-p{pid}"), &format!("--trace={calls}")]);
        strace.args(path.map(|path| format!("--trace-path={path}")));
        let injection = Injection(strace.arg(format!("--inject={calls}:{effect}")).spawn().unwrap());
        wait_until("strace has attached to each thread", ATTACH_LIMIT, || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
            threads
                .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
                .all(|status| !status.contains("TracerPid:\t0\n"))
        });
        injection
    }
}

impl Drop for Injection {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
