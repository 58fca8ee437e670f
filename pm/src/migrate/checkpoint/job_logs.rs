//! Keeps the output files of a batch job for as long as a checkpoint may continue them.
//!
//! The queue empties such a file at the start of a job, unless it has a *claim file*, `.NAME.ssi-keep`. Each line of that
//! is the path of an image that continues the log. When the queue keeps a log, it adds the lines `+JOB` and `=SIZE
//! TAIL`, with the log's last 64 bytes in hexadecimal. While those are last, nobody has said that the job continues it.
//! If no image is left, the queue first adds a line with the job's id to the log. So the tail cannot match again if the
//! job empties the file itself and repeats the old output. A fresh start turns that line into `-SIZE TAIL`.
//!
//! Invariant: the old content is dropped only if no claiming image exists, and the new job has succeeded without
//! continuing it. So it survives a job that fails before its resume, and a checkpoint that was moved.

use super::disk;
use crate::image::files::as_path;
use crate::image::process::Process;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The variables in which the queue names a job's output files, if a later job could have the same.
pub const VARIABLES: [&str; 2] = ["SSI_JOB_STDOUT", "SSI_JOB_STDERR"];
const TAIL_BYTES: u64 = 64;
/// The old content stays if more than this has followed it, all of which would have to be moved.
const MOVED_BYTES_MAX: u64 = 64 << 20;

/// The shell function `prepare LOG MODE IMAGE IS_SHARED`, which empties a log at the start of a job or keeps it. It
/// cannot be a command of ours, because after a reload the node view still has those of the earlier release.
///
/// The checkpoints of release 0.3's jobs have made no claims, so each counts as one. The old content of a file that
/// subjobs share is never cut off, because they write at any time.
pub const PREPARE: &str = r#"prepare() (
    [ "$2" = append ] || [ -s "$3" ] && exit
    claims=${1%/*}/.${1##*/}.ssi-keep PATH=/usr/bin:/bin
    [ -s "$1" ] && for claim in "$claims" "$PBS_O_WORKDIR"/job*.*.checkpoint; do
        [ -f "$claim" ] || continue
        [ ! -L "$claims" ] && echo "+$PBS_JOBID" >>"$claims" && [ -z "$4" ] || exit 0
        [ "$claim" != "$claims" ] || grep -q '^[/=-]' "$claims" || exit 0
        (while read -r image; do [ ! -e "$image" ] || exit 0; done; exit 1) <"$claims" ||
            echo "=>> PBS: the output above was kept for a checkpoint; job $PBS_JOBID follows" >>"$1"
        echo "=$(wc -c <"$1") $(tail -c 64 "$1" | od -An -v -tx1 | tr -d ' \n')" >>"$claims"
        exit 0
    done
    [ ! -f "$claims" ] || rm -f "$claims"
    : >"$1"
)
"#;

fn claim_file(log: &Path) -> PathBuf {
    let name = log.file_name().unwrap_or_default();
    log.with_file_name(OsString::from_iter([".".as_ref(), name, ".ssi-keep".as_ref()]))
}

fn own_logs() -> impl Iterator<Item = PathBuf> {
    VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from)
}

/// A failure must not stop a save or a start, so it is only printed.
fn for_each(logs: impl Iterator<Item = PathBuf>, action: impl Fn(&Path) -> io::Result<()>) {
    for log in logs.filter(|log| log.is_file()) {
        if let Err(error) = action(&log) {
            let path = claim_file(&log);
            let _ = writeln!(
                io::stderr(),
                "ssi: warning: cannot update {}: {error}; give the next job another output file",
                path.display()
            );
        }
    }
}

/// Says that the image at this absolute path continues the logs of the caller's job.
pub fn claim(image: &Path) {
    claim_logs(own_logs(), image);
}

/// The same for the job of a process on this node. Another user's process cannot make the caller create files.
pub fn claim_for(pid: u32, image: &Path) {
    let path = Process(pid).path("environ");
    let is_own = path.metadata().is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw());
    let environment = std::fs::read(path).ok().filter(|_| is_own).unwrap_or_default();
    let log = |pair: &[u8]| {
        let value = VARIABLES.iter().find_map(|name| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
        value.map(|path| as_path(path).to_owned())
    };
    claim_logs(environment.split(|byte| *byte == 0).filter_map(log), image);
}

fn claim_logs(logs: impl Iterator<Item = PathBuf>, image: &Path) {
    for_each(logs, |log| add_line(log, image.as_os_str().as_bytes()));
}

fn add_line(log: &Path, line: &[u8]) -> io::Result<()> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let mut file = File::options().append(true).create(true).custom_flags(flags).open(claim_file(log))?;
    file.write_all(&[line, b"\n"].concat())?;
    file.sync_data()
}

/// Says that the caller's job has no use for the old content of its logs, nor for the image `spent`.
pub fn release(spent: Option<&Path>) {
    for_each(own_logs(), |log| release_log(log, spent));
}

fn release_log(log: &Path, spent: Option<&Path>) -> io::Result<()> {
    unwanted_head(&take_claims(log, spent)?)
        .map_or(Ok(()), |head| add_line(log, format!("-{head}").as_bytes()))
}

/// Drops what the queue has kept in vain. The job must have succeeded, and its processes must be gone, because a line
/// that one of them appended meanwhile would be cut off.
pub fn close(log: &Path, job: &str) -> io::Result<()> {
    // A job that has started later may still need the old content, and closes the log in its turn.
    let keeper = own_claims(log).into_iter().rfind(|line| line.starts_with(b"+"));
    if keeper.is_some_and(|line| line[1..] != *job.as_bytes()) {
        return Ok(());
    }
    let lines = take_claims(log, None)?;
    // The claim of a finished launch stays, so that a job that is refused its directory cannot empty the log.
    if let Some(claim) = lines.last().filter(|line| line.starts_with(b"/")) {
        add_line(log, claim)?;
    }
    let head = unwanted_head(&lines).and_then(|head| head.split_once(' '));
    head.and_then(|(size, tail)| Some(cut_head(log, size.parse().ok()?, tail))).unwrap_or(Ok(()))
}

/// The `SIZE TAIL` of old content that nothing has claimed, or that a fresh start has released.
fn unwanted_head(lines: &[Vec<u8>]) -> Option<&str> {
    // The queue adds `+` whenever it keeps a log, but no size if it must never be cut, as when subjobs share it.
    if let Some(kept) = lines.iter().rposition(|line| line.starts_with(b"+"))
        && !lines.get(kept + 1)?.starts_with(b"=")
    {
        return None;
    }
    let released = || lines.iter().rev().find_map(|line| line.strip_prefix(b"-"));
    str::from_utf8(lines.last()?.strip_prefix(b"=").or_else(released)?).ok()
}

/// The lines of a log's claim file, unless that is another user's.
fn own_claims(log: &Path) -> Vec<Vec<u8>> {
    let (path, uid) = (claim_file(log), rustix::process::geteuid().as_raw());
    let is_own = path.symlink_metadata().is_ok_and(|found| found.is_file() && found.uid() == uid);
    let Some(Ok(text)) = is_own.then(|| std::fs::read(&path)) else { return Vec::new() };
    text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(Vec::from).collect()
}

/// Removes a log's claim file and returns its lines, unless an image other than `spent` needs it or it is another user's.
fn take_claims(log: &Path, spent: Option<&Path>) -> io::Result<Vec<Vec<u8>>> {
    let lines = own_claims(log);
    let is_needed =
        |image: &Path| image.is_absolute() && Some(image) != spent && image.try_exists().unwrap_or(true);
    if lines.is_empty() || lines.iter().any(|line| is_needed(as_path(line))) {
        return Ok(Vec::new());
    }
    // Of several launches that start at once, only the one that removes the file goes on.
    match std::fs::remove_file(claim_file(log)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        removed => removed.map(|()| lines),
    }
}

/// Removes the first `size` bytes, if they still end with `tail`. The log keeps its inode, because another job may be
/// appending to it. Meanwhile the rest is in `NAME.ssi-copy`, which a crash leaves for the user.
fn cut_head(log: &Path, size: u64, tail: &str) -> io::Result<()> {
    let log = log.canonicalize()?;
    let file = File::options().read(true).append(true).custom_flags(libc::O_NONBLOCK).open(&log)?;
    let found = file.metadata()?;
    let mut buffer = vec![0; size.min(TAIL_BYTES) as usize];
    let is_intact = file.read_exact_at(&mut buffer, size.saturating_sub(TAIL_BYTES)).is_ok()
        && buffer.iter().map(|byte| format!("{byte:02x}")).collect::<String>() == tail;
    if !is_intact || found.len() > size.saturating_add(MOVED_BYTES_MAX) {
        return Ok(());
    }
    let path = PathBuf::from(OsString::from_iter([log.as_os_str(), ".ssi-copy".as_ref()]));
    let copy = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    let copied = append_durably(&file, size, &copy).and_then(|()| disk::sync_name(&path));
    let may_cut = copied.is_ok() && file.metadata().is_ok_and(|now| now.len() == found.len());
    if may_cut && file.set_len(0).and_then(|()| append_durably(&copy, 0, &file)).is_err() {
        // The disk may have filled up meanwhile, so the copy takes the log's place.
        return disk::rename(&path, &log).and_then(|()| disk::sync_name(&log));
    }
    std::fs::remove_file(&path).and(copied)
}

fn append_durably(mut from: &File, offset: u64, to: &File) -> io::Result<()> {
    from.seek(SeekFrom::Start(offset))?;
    let mut writer = io::BufWriter::with_capacity(1 << 20, to);
    io::copy(&mut from, &mut writer)?;
    writer.into_inner()?.sync_all()
}
