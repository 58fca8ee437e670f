//! QEMU's monitor, used to find out where a hung guest is stuck.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::run::{Cmd, RunningCmd};

/// The registers, then magic SysRq: raise the log level, print the CPUs' stacks, print the blocked tasks.
const COMMANDS: &[u8] = b"info registers -a\nsendkey alt-sysrq-8\nsendkey alt-sysrq-l\nsendkey alt-sysrq-w\n";
/// How long the guest gets to print its stacks on the console.
const DUMP_TIME: Duration = Duration::from_secs(10);

/// A FIFO for commands and a file for the replies.
pub struct QemuMonitor(PathBuf);

impl QemuMonitor {
    /// Creates the FIFO and the file in `directory`.
    pub fn new(directory: &Path) -> Result<Self, Error> {
        let monitor = Self(directory.join("monitor"));
        Cmd::new(["mkfifo"]).args([monitor.0.with_extension("in")]).checked()?;
        fs::write(monitor.0.with_extension("out"), "").map_err(Error::io("create the monitor's output"))?;
        Ok(monitor)
    }

    /// QEMU's arguments for this monitor.
    pub fn arguments(&self) -> [String; 2] {
        ["-monitor".to_owned(), format!("pipe:{}", self.0.display())]
    }

    /// Has the guest print its stacks on the console. Returns each CPU's instruction pointer and flags, which QEMU
    /// knows even if the guest no longer takes interrupts.
    pub fn dump(&self, qemu: &mut RunningCmd) -> String {
        // Opened for reading too, so that it does not block if QEMU is gone.
        let input = fs::OpenOptions::new().read(true).write(true).open(self.0.with_extension("in"));
        if input.and_then(|mut input| input.write_all(COMMANDS)).is_ok() {
            let _ = qemu.wait(DUMP_TIME);
        }
        let replies = fs::read(self.0.with_extension("out")).unwrap_or_default();
        let replies = String::from_utf8_lossy(&replies);
        replies
            .lines()
            .filter(|line| line.starts_with("RIP=") || line.starts_with(" PC="))
            .collect::<Vec<_>>()
            .join("\n")
    }
}
