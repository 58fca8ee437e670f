//! `cargo xtask test-low-memory`: fills volumes in a virtual machine that has little memory.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, MachineConfig, quoted};
use crate::{paths, verbs};

const TITLE: &str = "vm volumes are filled with 320 MiB of memory";
const MEMORY_MIB: &str = "320";
const TIMEOUT: Duration = Duration::from_secs(1_800);

/// Runs `cargo xtask test-low-memory`.
pub fn command() -> Result<(), Error> {
    test()?.conclude()
}

/// Counts as one test, which is skipped if a prerequisite is unavailable.
pub fn test() -> Result<TestSummary, Error> {
    verbs::test_with_disk(TITLE, "low-memory", run)
}

fn run(directory: &Path, disk: &Path) -> Result<TestSummary, Error> {
    setup::packages_for(Prerequisites::LowMemory)?;
    let config = MachineConfig::ready(0)?.uniprocessor();
    paths::build("build --workspace --bins --test cluster")?;
    let log = directory.join("log");
    let line = format!(
        "BUILT={} MODULES={} exec bash {} > /dev/ttyS1 2>&1",
        quoted(paths::built("")?),
        quoted(config.module_root()),
        quoted(paths::root().join("xtask/src/low_memory/guest.sh")),
    );
    let arguments = ["-m", MEMORY_MIB, "-serial", &format!("file:{}", log.display())];
    let script = GuestScript { title: TITLE.into(), line, timeout: TIMEOUT };
    let mut machine = config.with_disk(disk).start(script, &arguments.map(str::to_owned))?;
    let (deadline, mut printed) = (Instant::now() + TIMEOUT, 0);
    while Instant::now() < deadline {
        // Waiting for a command notices ^C.
        Cmd::line("sleep 1").checked()?;
        let (state, text) = (machine.check(), fs::read(&log).unwrap_or_default());
        print!("{}", String::from_utf8_lossy(&text[std::mem::replace(&mut printed, text.len())..]));
        match state {
            _ if text.ends_with(b"all done\r\n") => {
                return Ok(TestSummary { passed: 1, ..TestSummary::default() });
            }
            Err(error) => return Ok(TestSummary::failure(TITLE, &error.to_string())),
            Ok(()) => {}
        }
    }
    Ok(TestSummary::failure(TITLE, &format!("not done after {} s", TIMEOUT.as_secs())))
}
