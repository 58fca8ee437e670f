//! The summary of one process that `ssi ps` and `ssi top` show, from its `stat` and command line.

use super::snapshot::{entry_names, open_dir, parse_pid, read_at};
use super::stat::{GROUP, PARENT, SESSION, START_TIME, STATE, StatFields, comm};
use admin::wire::{COMMAND_BYTES_MAX, Process};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::time::{ClockId, clock_gettime};

/// The environment variable that `ssirun` sets for each rank, and that the rank's children inherit.
const JOB_VARIABLE: &[u8] = b"SSI_JOB_ID=";

/// The pids of `procfs`, ascending.
pub fn pids(procfs: BorrowedFd<'_>) -> Vec<u32> {
    let names = entry_names(procfs, ".").unwrap_or_default();
    let mut pids: Vec<u32> = names.iter().filter_map(|name| parse_pid(name)).collect();
    pids.sort_unstable();
    pids
}

/// The process `pid` of `procfs`, with its job if `job`; `None` if there is none (any more). The node is left for the caller.
pub fn read_summary(procfs: BorrowedFd<'_>, pid: u32, job: bool) -> Option<Process> {
    let dir = open_dir(procfs, &pid.to_string()).ok()?;
    let owner = rustix::fs::fstat(&dir).ok()?;
    let stat = read_at(dir.as_fd(), "stat").ok()?;
    let mut process = parse(&stat)?;
    (process.pid, process.uid, process.gid) = (pid, owner.st_uid, owner.st_gid);
    process.command = command(&read_at(dir.as_fd(), "cmdline").unwrap_or_default(), comm(&stat));
    if job {
        process.job = job_of(&read_at(dir.as_fd(), "environ").unwrap_or_default());
    }
    Some(process)
}

/// Parses the fields of `stat` after the name, which may hold spaces and parentheses.
fn parse(stat: &[u8]) -> Option<Process> {
    let fields = StatFields::parse(stat)?;
    let number = |field: usize| fields.number(field).unwrap_or(0);
    let positive = |field: usize| u64::try_from(number(field)).unwrap_or(0);
    let id = |field: usize| u32::try_from(number(field)).unwrap_or(0);
    let started_ms = to_ms(positive(START_TIME));
    Some(Process {
        state: str::from_utf8(fields.text(STATE)?).ok()?.to_owned(),
        parent: id(PARENT),
        group: id(GROUP),
        session: id(SESSION),
        cpu_ms: to_ms(positive(14) + positive(15)),
        nice: i32::try_from(number(19)).unwrap_or(0),
        threads: id(20),
        age_ms: since_boot_ms().saturating_sub(started_ms),
        resident: positive(24) * rustix::param::page_size() as u64,
        ..Process::default()
    })
}

fn to_ms(ticks: u64) -> u64 {
    ticks * 1_000 / rustix::param::clock_ticks_per_second().max(1)
}

fn since_boot_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1_000 + now.tv_nsec.unsigned_abs() / 1_000_000
}

/// The space-separated arguments, or the name in brackets if there are none.
fn command(cmdline: &[u8], name: &[u8]) -> String {
    let told = &cmdline[..cmdline.len().min(COMMAND_BYTES_MAX)];
    let text = String::from_utf8_lossy(told);
    let shown = |c: char| match c {
        '\0' | '\n' | '\t' => ' ',
        // Another user's command line must not send control sequences to the reader's terminal.
        c if c.is_control() => '?',
        c => c,
    };
    let text: String = text.trim_end_matches('\0').chars().map(shown).collect();
    if text.is_empty() { format!("[{}]", String::from_utf8_lossy(name)) } else { text }
}

fn job_of(environ: &[u8]) -> String {
    let value = environ.split(|&byte| byte == 0).find_map(|pair| pair.strip_prefix(JOB_VARIABLE));
    value.map_or_else(String::new, |value| String::from_utf8_lossy(value).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{Mode, OFlags};

    #[test]
    fn this_process_is_told_as_it_is() {
        let procfs = rustix::fs::open("/proc", OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).unwrap();
        let me = read_summary(procfs.as_fd(), std::process::id(), false).unwrap();
        assert_eq!(me.uid, rustix::process::geteuid().as_raw());
        assert!(me.resident > 4_096 && me.threads >= 1 && me.age_ms < 3_600_000, "{me:?}");
        assert!(me.command.contains("pm"), "{me:?}");
        assert!(pids(procfs.as_fd()).contains(&me.pid));
    }

    #[test]
    fn a_name_with_parentheses_is_no_trouble() {
        let stat = b"7 (a) R) b) S 5 6 7 34816 7 4194560 1 0 0 0 300 200 0 0 30 10 4 0 100 1000 25 1 1";
        let row = parse(stat).unwrap();
        assert_eq!((row.state.as_str(), row.parent, row.group, row.session), ("S", 5, 6, 7));
        assert_eq!((row.nice, row.threads), (10, 4));
        assert_eq!(row.cpu_ms, to_ms(500));
        assert!(parse(b"nonsense").is_none());
    }

    #[test]
    fn a_command_is_one_line_and_a_thread_of_the_kernel_has_brackets() {
        assert_eq!(command(b"sh\0-c\0true\0", b"sh"), "sh -c true");
        assert_eq!(command(b"a\nb\x1b[2J\0", b"a"), "a b?[2J");
        assert_eq!(command(b"", b"kworker"), "[kworker]");
        assert_eq!(job_of(b"A=1\0SSI_JOB_ID=17\0"), "17");
        assert_eq!(job_of(b"A=1\0"), "");
    }
}
