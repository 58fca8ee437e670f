//! Merges the ranks' output line by line into our stdout and stderr, or into files.

use crate::LaunchSpec;
use crate::checkpoint::Checkpoint;
use crate::checkpoint::directory::{SavedOutput, UnfinishedLines};
use crate::protocol::{LaunchPlan, OutputChunk};
use base::limits::shrinkable;
use pm::client::{LineMux, OutputQueues};
use pm::migrate::checkpoint::container::FileMark;
use pm::migrate::checkpoint::container::anchor::RunId;
use pm::wire::{STDERR, STDOUT};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long other ranks wait behind a partial line before it is broken.
fn partial_line_timeout() -> Duration {
    shrinkable(Duration::from_secs(1), Duration::ZERO)
}

const OPEN_FILES_MAX: usize = 256;
/// A longer line of a step is passed on in parts.
const STEP_LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
#[error("cannot write {}: {source}", path.display())]
pub struct FileError {
    path: PathBuf,
    source: io::Error,
}

/// One destination of the ranks' output: a file, or our stdout or stderr.
#[derive(Default)]
struct Sink {
    /// The output file; `None` for the first two sinks, which are our own stdout and stderr.
    path: Option<PathBuf>,
    lines: LineMux,
    sources: u32,
}

/// Merges streams as `srun` does: an unfinished line waits for its end, or for that of its stream.
struct ExactLines {
    /// Such a line is also passed on when its task pauses.
    is_unbuffered: bool,
    held: HashMap<u32, bytes::BytesMut>,
}

impl ExactLines {
    fn push(&mut self, source: u32, chunk: &OutputChunk) -> bytes::Bytes {
        let held = self.held.entry(source).or_default();
        let complete = chunk.data.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| held.len() + at + 1);
        held.extend_from_slice(&chunk.data);
        let is_due = chunk.end
            || chunk.data.is_empty() && self.is_unbuffered
            || held.len() - complete > STEP_LINE_BYTES_MAX;
        held.split_to(if is_due { held.len() } else { complete }).freeze()
    }
}

pub struct OutputMerger {
    pub outputs: OutputQueues,
    /// Set for a job with `--checkpoint`: our messages that wait behind the ranks' stderr. They stay out of `outputs`,
    /// because a save waits for those, and a failure to write them ends the job.
    messages: Option<Vec<u8>>,
    sinks: Vec<Sink>,
    /// The index of each stream's sink. A stream's number is twice its rank, plus one for stderr.
    routes: Vec<usize>,
    label: bool,
    /// Set for a step without labels, whose output gets no added line ends.
    exact: Option<ExactLines>,
    /// The job id, which replaces `%j` in file name patterns.
    job: String,
    by_path: HashMap<PathBuf, usize>,
    files: HashMap<usize, File>,
    /// Set for a job with `--every`, whose writes to the files must be undone with it.
    run: Option<RunId>,
    /// For each sink where ranks wait behind a partial line: when to break it.
    blocked: HashMap<usize, Instant>,
}

/// Replaces `%r`, `%t`, `%h`, `%N` and `%j`. A width, as in `%3t`, pads with zeros.
fn expand(pattern: &str, rank: u32, node: &str, job: &str) -> PathBuf {
    let (mut path, mut rest) = (String::new(), pattern);
    while let Some((before, after)) = rest.split_once('%') {
        let letter = after.trim_start_matches(|c: char| c.is_ascii_digit());
        let width = after[..after.len() - letter.len()].parse().unwrap_or(0).min(10);
        let value = match letter.chars().next() {
            Some('r' | 't') => Some(format!("{rank:0width$}")),
            Some('h' | 'N') => Some(node.into()),
            Some('j') => Some(job.into()),
            Some('%') => Some("%".into()),
            _ => None,
        };
        path.extend([before, value.as_deref().unwrap_or("%")]);
        rest = if value.is_some() { &letter[1..] } else { after };
    }
    (path + rest).into()
}

fn create(path: &Path, appends: bool) -> io::Result<File> {
    // These names lead to our own streams, which may be the log of a whole job.
    let appends = appends
        || ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc/self/fd"].iter().any(|own| path.starts_with(own));
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    File::options().write(true).create(true).truncate(!appends).open(path)
}

fn open(path: &Path, run: Option<RunId>) -> io::Result<File> {
    let file = File::options().append(true).open(path)?;
    if let Some(run) = run
        && file.metadata()?.is_file()
    {
        run.add_output(&file, false).map_err(|error| match error.raw_os_error() {
            Some(libc::ENOTTY) => io::Error::other("with --every, output files must be on /ssi"),
            _ => error,
        })?;
    }
    Ok(file)
}

/// The path of one of our standard streams, if that is a file on the filesystem of `directory`.
fn shared_file(stream: u32, directory: &Path) -> Result<Option<PathBuf>, FileError> {
    let link = PathBuf::from(format!("/proc/self/fd/{stream}"));
    let is_shared = |file: &Metadata| directory.metadata().is_ok_and(|found| found.dev() == file.dev());
    let Some(file) =
        link.metadata().ok().filter(|file| file.is_file() && file.nlink() > 0 && is_shared(file))
    else {
        return Ok(None);
    };
    let shown = link.read_link().map_err(|source| FileError { path: link, source })?;
    // The kernel also calls a file deleted if it has only dropped its name from the cache.
    let plain = shown
        .as_os_str()
        .as_bytes()
        .strip_suffix(b" (deleted)")
        .map(|path| PathBuf::from(OsStr::from_bytes(path)));
    let is_it = |path: &PathBuf| path.metadata().is_ok_and(|found| found.ino() == file.ino());
    let source = io::Error::other("it was renamed, so a resume could not check it");
    plain.into_iter().chain([shown.clone()]).find(is_it).map(Some).ok_or(FileError { path: shown, source })
}

impl OutputMerger {
    pub fn new(launch: &LaunchSpec, plan: &LaunchPlan) -> OutputMerger {
        let job =
            launch.allocation.as_ref().map_or(plan.job.to_string(), |allocation| allocation.job.clone());
        let saved = launch.checkpoint.as_ref().and_then(Checkpoint::saved);
        OutputMerger {
            outputs: OutputQueues::here(),
            messages: launch.checkpoint.is_some().then(Vec::new),
            sinks: vec![Sink::default(), Sink::default()],
            routes: Vec::new(),
            label: launch.label,
            exact: (plan.is_step && !launch.label)
                .then(|| ExactLines { is_unbuffered: launch.unbuffered, held: HashMap::new() }),
            job: saved.map_or(job, |saved| saved.output.job.clone()),
            by_path: HashMap::new(),
            files: HashMap::new(),
            run: launch.checkpoint.as_ref().and_then(Checkpoint::protected_run),
            blocked: HashMap::new(),
        }
    }

    /// Adds the ranks of the next world, and creates or empties the output files that are new with them.
    pub fn add_world(&mut self, launch: &LaunchSpec, plan: &LaunchPlan) -> Result<(), FileError> {
        let OutputMerger { sinks, routes, by_path, job, .. } = self;
        let known = sinks.len();
        for (rank, node) in (routes.len() as u32 / 2..).zip(&plan.placement) {
            let first_name =
                plan.container.as_ref().map(|container| &container.network.members[*node as usize].name);
            let node = first_name.unwrap_or(&plan.nodes[*node as usize].name);
            for (stream, pattern) in launch.output_files.iter().enumerate() {
                let sink = pattern.as_ref().filter(|_| !plan.dry_run).map_or(stream, |pattern| {
                    let path = match launch.step.as_ref().map(|step| &step.files[stream]) {
                        // Spawned ranks share the files of the first ones.
                        Some(files) => files[rank as usize % files.len()].clone(),
                        None => expand(pattern, rank, node, job),
                    };
                    *by_path.entry(path).or_insert_with_key(|path| {
                        sinks.push(Sink { path: Some(path.clone()), ..Sink::default() });
                        sinks.len() - 1
                    })
                });
                sinks[sink].sources += u32::from(stream == 0 || !plan.merged);
                if launch.label {
                    let width = (plan.placement.len() - 1).to_string().len();
                    let label = if plan.is_step { format!("{rank:width$}: ") } else { format!("[{rank}] ") };
                    sinks[sink].lines.prefix(routes.len() as u32, label.as_bytes());
                }
                routes.push(sink);
            }
        }
        if let Some(saved) = launch.checkpoint.as_ref().and_then(Checkpoint::saved) {
            for (sink, lines) in sinks.iter_mut().zip(&saved.output.lines) {
                sink.lines.continue_from(lines.open, lines.held.clone());
            }
            return Ok(());
        }
        let mut paths = sinks[known..].iter().filter_map(|sink| sink.path.clone());
        let appends = launch.step.as_ref().is_some_and(|step| step.appends);
        paths.try_for_each(|path| {
            create(&path, appends || launch.checkpoint.as_ref().is_some_and(|own| own.has_kept(&path)))
                .and_then(|created| self.run.map_or(Ok(created), |run| open(&path, Some(run))))
                .map(drop)
                .map_err(|source| FileError { path, source })
        })
    }

    pub fn push(&mut self, chunk: OutputChunk) -> Result<(), FileError> {
        let source = chunk.rank * 2 + u32::from(chunk.stderr);
        let index = self.routes[source as usize];
        let sink = &mut self.sinks[index];
        if let Some(exact) = self.exact.as_mut().filter(|_| sink.sources > 1) {
            let ready = exact.push(source, &chunk);
            return self.write(index, ready);
        }
        let blocker = sink.lines.blocker();
        let ready = match chunk {
            _ if sink.sources == 1 && !self.label => chunk.data,
            OutputChunk { end: true, .. } => sink.lines.finish(source).into(),
            _ if chunk.data.is_empty() => sink.lines.flush(source).into(),
            _ => sink.lines.push(source, &chunk.data).into(),
        };
        match sink.lines.blocker() {
            None => drop(self.blocked.remove(&index)),
            now if now != blocker => {
                self.blocked.insert(index, Instant::now() + partial_line_timeout());
            }
            _ => {}
        }
        self.write(index, ready)
    }

    /// Writes a line of our own to stderr.
    pub fn say(&mut self, line: &str) {
        self.push_message(format!("{line}\n").into());
    }

    /// The same for any text of ours, or of an agent or keeper.
    pub fn push_message(&mut self, text: bytes::Bytes) {
        match &mut self.messages {
            Some(messages) => messages.extend_from_slice(&text),
            None => self.outputs.push(STDERR, text, None),
        }
        self.write_messages();
    }

    /// Writes the messages whose turn has come.
    pub fn write_messages(&mut self) {
        if let Some(messages) = &mut self.messages
            && !messages.is_empty()
            && !self.outputs.is_stderr_waiting()
        {
            crate::messages::write(std::mem::take(messages));
        }
    }

    /// Syncs the output files, and returns what a resume needs. Our own streams are checked only if they are files on
    /// the filesystem of `directory`, because a batch system may move others away.
    pub fn save(&self, directory: &Path) -> Result<SavedOutput, FileError> {
        let own: Vec<_> =
            [1, 2].into_iter().map(|stream| shared_file(stream, directory)).collect::<Result<_, _>>()?;
        let own = own.into_iter().flatten().map(|path| (path, true));
        let files = self.sinks.iter().filter_map(|sink| std::path::absolute(sink.path.as_ref()?).ok());
        let all = own.chain(files.map(|path| (path, false))).filter(|(path, _)| path.is_file());
        let marks = all.map(|(path, may_grow)| {
            FileMark::of(&path, may_grow).map_err(|source| FileError { path, source })
        });
        let lines = self
            .sinks
            .iter()
            .map(|sink| sink.lines.unfinished())
            .map(|(open, held)| UnfinishedLines { open, held });
        Ok(SavedOutput {
            job: self.job.clone(),
            lines: lines.collect(),
            marks: marks.collect::<Result<_, _>>()?,
        })
    }

    /// Makes the output durable, as far as it goes to files.
    pub fn sync(&self) -> Result<(), FileError> {
        for (stream, name) in
            [(rustix::stdio::stdout(), "/dev/stdout"), (rustix::stdio::stderr(), "/dev/stderr")]
        {
            match rustix::fs::fdatasync(stream) {
                Ok(()) | Err(Errno::INVAL | Errno::ROFS | Errno::BADF) => {}
                Err(errno) => return Err(FileError { path: name.into(), source: errno.into() }),
            }
        }
        self.sinks.iter().filter_map(|sink| sink.path.clone()).filter(|path| path.is_file()).try_for_each(
            |path| {
                File::open(&path)
                    .and_then(|file| file.sync_data())
                    .map_err(|source| FileError { path, source })
            },
        )
    }

    /// Drops the partial lines, which a resume will write.
    pub fn forget_unfinished(&mut self) {
        self.blocked.clear();
        self.sinks.iter_mut().for_each(|sink| sink.lines.continue_from(None, Default::default()));
    }

    /// A warning for the user, if a line was split in output that is kept. A terminal shows the split itself.
    pub fn split_warning(&self) -> Option<&'static str> {
        let on_terminal = [io::stdout().is_terminal(), io::stderr().is_terminal()];
        let mut kept =
            self.sinks.iter().enumerate().filter(|(index, _)| on_terminal.get(*index) != Some(&true));
        kept.find_map(|(_, sink)| sink.lines.split_warning())
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.blocked.values().min().copied().filter(|_| !self.outputs.is_waiting())
    }

    pub fn tick(&mut self, now: Instant) -> Result<(), FileError> {
        if self.outputs.is_waiting() {
            // While our own output is blocked, the rest of a partial line may only be delayed, so restart the timeouts.
            self.blocked.values_mut().for_each(|at| *at = now + partial_line_timeout());
        }
        for (index, _) in self.blocked.extract_if(|_, at| *at <= now).collect::<Vec<_>>() {
            let ready = self.sinks[index].lines.break_line();
            self.write(index, ready.into())?;
        }
        Ok(())
    }

    fn write(&mut self, index: usize, data: bytes::Bytes) -> Result<(), FileError> {
        if data.is_empty() {
            return Ok(());
        }
        let Some(path) = &self.sinks[index].path else {
            self.outputs.push([STDOUT, STDERR][index], data, None);
            return Ok(());
        };
        let failed = |source| FileError { path: path.clone(), source };
        let mut file = self.files.remove(&index).map_or_else(|| open(path, self.run), Ok).map_err(failed)?;
        file.write_all(&data).map_err(failed)?;
        if self.files.len() < shrinkable(OPEN_FILES_MAX, 0) {
            self.files.insert(index, file);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_of_hydra_and_srun_expand() {
        assert_eq!(expand("%j/%h-%r.%3t.%N%%r%é%", 7, "a", "12"), Path::new("12/a-7.007.a%r%é%"));
    }
}
