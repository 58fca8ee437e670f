//! Reads a job script and its `#PBS` directives.

use crate::job::{Chunk, Job, Payload, SUBMISSION_BYTES_MAX, Submission};
use launcher::RANKS_MAX;
use launcher::hosts::{self, Resolver};
use prost::Message;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// With the suffix of an output file, it must fit into a file name.
pub(crate) const NAME_BYTES_MAX: usize = 230;
pub(crate) const CHUNKS_MAX: usize = 64;
/// Options of qsub that take no value.
const FLAGS: &str = "VhIXzfnx";
/// Variables that a job gets without `-V`, also as `PBS_O_NAME`.
const KEPT: [&str; 8] = ["HOME", "LOGNAME", "USER", "PATH", "SHELL", "LANG", "TZ", "MAIL"];

/// A script that cannot be submitted.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct Error {
    place: String,
    problem: Problem,
}

#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Host(#[from] hosts::Error),
    #[error("a script and its environment may have at most {} KiB", SUBMISSION_BYTES_MAX >> 10)]
    TooLarge,
    #[error("this is not a script: it is empty or binary")]
    NoScript,
    #[error("a quote is not closed")]
    Quote,
    #[error("-{0} needs a value")]
    NoValue(char),
    #[error("{0:?}: expected {1}")]
    Expected(String, &'static str),
}

fn expected(found: &str, what: &'static str) -> Problem {
    Problem::Expected(found.chars().take(64).collect(), what)
}

fn count(text: &str) -> Result<u32, Problem> {
    text.parse()
        .ok()
        .filter(|count| (1..=RANKS_MAX).contains(count))
        .ok_or_else(|| expected(text, "a number from 1 to 65536"))
}

fn walltime(text: &str) -> Result<u64, Problem> {
    let parts = text.rsplitn(4, ':').zip([1, 60, 3_600, 86_400]);
    let seconds: Option<u64> =
        parts.map(|(part, unit)| Some(u64::from(part.parse::<u32>().ok()?) * unit)).sum();
    seconds.filter(|seconds| *seconds > 0).ok_or_else(|| expected(text, "a time such as 1:30:00"))
}

/// Undoes what editors of other systems do. A script with Unix line ends keeps its bytes.
fn normalize(bytes: &[u8]) -> Vec<u8> {
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..])
        || bytes.contains(&b'\r') && !bytes.contains(&b'\n')
    {
        return hosts::decode_text(bytes).into();
    }
    if bytes.contains(&0) {
        return bytes.into();
    }
    bytes
        .split(|byte| *byte == b'\n')
        .map(|line| line.strip_suffix(b"\r").unwrap_or(line))
        .collect::<Vec<_>>()
        .join(&b'\n')
}

/// A job being put together from directives and command-line options; later ones win.
pub struct Script<'a> {
    /// What was ignored, and where.
    pub warnings: Vec<String>,
    resolver: Resolver<'a>,
    file: String,
    place: String,
    text: Vec<u8>,
    job: Job,
    placement: Option<bool>,
    outputs: [String; 2],
    /// The index of the output that is joined to the other.
    joined: Option<usize>,
    exports_all: bool,
    variables: Vec<String>,
}

impl<'a> Script<'a> {
    /// Reads the script called `file`. As in PBS, directives end at its first command.
    pub fn read(file: &str, source: impl Read, resolver: Resolver<'a>) -> Result<Script<'a>, Error> {
        let name = file.rsplit('/').next().unwrap_or(file).into();
        let job =
            Job { name, chunks: vec![Chunk { count: 1, cores: 1, ranks: 1, node: None }], ..Job::default() };
        let (warnings, text, placement, outputs, joined, exports_all, variables) = Default::default();
        let mut script = Script {
            warnings,
            resolver,
            file: file.into(),
            place: file.into(),
            text,
            job,
            placement,
            outputs,
            joined,
            exports_all,
            variables,
        };
        match script.parse(source) {
            Ok(()) => Ok(script),
            Err(problem) => Err(Error { place: script.place, problem }),
        }
    }

    fn parse(&mut self, source: impl Read) -> Result<(), Problem> {
        if source.take(SUBMISSION_BYTES_MAX as u64 + 1).read_to_end(&mut self.text)? > SUBMISSION_BYTES_MAX {
            return Err(Problem::TooLarge);
        }
        self.text = normalize(&self.text);
        let text = String::from_utf8_lossy(&self.text).replace('\u{a0}', " ");
        if text.trim().lines().next().is_none_or(|line| line.contains('\0')) {
            return Err(Problem::NoScript);
        }
        let mut is_header = true;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            self.place = format!("{}, line {number}", self.file);
            match line.strip_prefix("#PBS").filter(|rest| rest.starts_with([' ', '\t', '-'])) {
                Some(options) if is_header => self.directive(options)?,
                Some(_) => self.ignore("a directive after the first command"),
                None if line.to_ascii_lowercase().starts_with("#pbs -") => {
                    self.ignore("a directive that is not spelled #PBS")
                }
                None => is_header &= line.is_empty() || line.starts_with('#'),
            }
        }
        Ok(())
    }

    fn ignore(&mut self, what: &str) {
        self.warnings.push(format!("{}: ignoring {what}", self.place));
    }

    fn directive(&mut self, options: &str) -> Result<(), Problem> {
        let mut words = shlex::split(options).ok_or(Problem::Quote)?.into_iter();
        while let Some(word) = words.next() {
            let mut letters = word.chars();
            let (Some('-'), Some(letter)) = (letters.next(), letters.next()) else {
                return Err(expected(&word, "an option such as -l"));
            };
            let mut value = letters.as_str().to_owned();
            while value.is_empty() && !FLAGS.contains(letter) || value.ends_with(',') {
                value += &words.next().ok_or(Problem::NoValue(letter))?;
            }
            self.apply(letter, &value)?;
        }
        Ok(())
    }

    /// Applies an option of the command line, by its letter in qsub.
    pub fn option(&mut self, letter: char, value: &str) -> Result<(), Error> {
        self.place = format!("-{letter}");
        self.apply(letter, value).map_err(|problem| Error { place: self.place.clone(), problem })
    }

    fn apply(&mut self, letter: char, value: &str) -> Result<(), Problem> {
        match (letter, value) {
            ('N', _)
                if value.is_empty() || value.len() > NAME_BYTES_MAX || value.contains(char::is_control) =>
            {
                return Err(expected(value, "a printable name of at most 230 bytes"));
            }
            ('N', _) => self.job.name = value.into(),
            ('l', _) => value.split(',').try_for_each(|resource| self.resource(resource.trim()))?,
            ('o' | 'e', _) => {
                let on_host =
                    value.split_once(':').filter(|(host, path)| !host.contains('/') && path.starts_with('/'));
                self.outputs[usize::from(letter == 'e')] = on_host.map_or(value, |(_, path)| path).into();
            }
            ('j', "oe") => self.joined = Some(1),
            ('j', "eo") => self.joined = Some(0),
            ('j', "n") => self.joined = None,
            ('j', _) => return Err(expected(value, "oe, eo or n")),
            ('V', _) => self.exports_all = true,
            ('v', _) => self.variables.extend(value.split(',').map(|variable| variable.trim_start().into())),
            _ => self.ignore(&format!("the unsupported option -{letter}")),
        }
        Ok(())
    }

    fn resource(&mut self, resource: &str) -> Result<(), Problem> {
        let (name, value) = resource.split_once('=').ok_or_else(|| expected(resource, "RESOURCE=VALUE"))?;
        match name.to_ascii_lowercase().as_str() {
            "walltime" => self.job.walltime = Some(walltime(value)?),
            "nodes" | "select" if value.split('+').count() > CHUNKS_MAX => {
                return Err(expected(value, "at most 64 parts"));
            }
            kind @ ("nodes" | "select") => {
                self.job.chunks = value
                    .split('+')
                    .map(|chunk| self.chunk(chunk, kind == "nodes"))
                    .collect::<Result<_, _>>()?;
                self.job.scatter = kind == "nodes";
            }
            "procs" => {
                (self.job.chunks, self.job.scatter) =
                    (vec![Chunk { count: count(value)?, cores: 1, ranks: 1, node: None }], false)
            }
            "ppn" | "ncpus" => {
                let cores = count(value)?;
                self.job.chunks.iter_mut().for_each(|chunk| (chunk.cores, chunk.ranks) = (cores, cores));
            }
            "place" if matches!(value, "scatter" | "free") => self.placement = Some(value == "scatter"),
            _ => self.ignore(&format!("the unsupported resource {resource}")),
        }
        Ok(())
    }

    /// `2:ppn=4` or `node1:ppn=4` of `nodes`; `2:ncpus=4:mpiprocs=2` of `select`.
    fn chunk(&mut self, text: &str, may_name_host: bool) -> Result<Chunk, Problem> {
        let mut chunk = Chunk { count: 1, cores: 1, ranks: 1, node: None };
        for (index, part) in text.to_ascii_lowercase().split(':').enumerate() {
            let mut node = |name: &str| self.resolver.list("host", name).map(|hosts| Some(hosts[0].node.0));
            match part.split_once('=') {
                None if index == 0 && may_name_host && part.starts_with(char::is_alphabetic) => {
                    chunk.node = node(part)?
                }
                None if index == 0 => chunk.count = count(part)?,
                Some(("host" | "vnode", name)) => chunk.node = node(name)?,
                Some(("ppn", cores)) => (chunk.cores, chunk.ranks) = (count(cores)?, count(cores)?),
                Some(("ncpus", cores)) => chunk.cores = count(cores)?,
                Some(("mpiprocs", ranks)) => chunk.ranks = count(ranks)?,
                Some(("ompthreads", threads)) => {
                    self.variables.push(format!("OMP_NUM_THREADS={}", count(threads)?))
                }
                _ => self.ignore(&format!("the unsupported resource {part}")),
            }
        }
        Ok(chunk)
    }

    /// The job, submitted from `directory` with this environment and umask.
    pub fn finish(
        self,
        directory: &Path,
        env: &[(OsString, OsString)],
        umask: u32,
    ) -> Result<Submission, Error> {
        let pair = |name: &[u8], value: &[u8]| [name, b"=", value].concat();
        let mut pairs = vec![
            pair(b"PBS_O_WORKDIR", directory.as_os_str().as_bytes()),
            pair(b"PBS_O_HOST", rustix::system::uname().nodename().to_bytes()),
        ];
        // The variables of a batch job that we are in would describe the wrong allocation.
        for (name, value) in env.iter().filter(|(name, _)| {
            !["PBS_", "SLURM_"].iter().any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
        }) {
            let is_kept = KEPT.iter().any(|kept| name == kept);
            if is_kept || self.exports_all || self.variables.iter().any(|wanted| name == wanted.as_str()) {
                pairs.push(pair(name.as_bytes(), value.as_bytes()));
            }
            pairs.extend(is_kept.then(|| pair(&[b"PBS_O_", name.as_bytes()].concat(), value.as_bytes())));
        }
        pairs.extend(
            self.variables.into_iter().filter(|variable| variable.contains('=')).map(String::into_bytes),
        );
        let [stdout, stderr] = [0, 1].map(|index| match directory.join(&self.outputs[index]) {
            _ if self.joined == Some(index) => Vec::new(),
            path if path.is_dir() => path.join("").into_os_string().into_vec(),
            path => path.into_os_string().into_vec(),
        });
        let job = Job { scatter: self.placement.unwrap_or(self.job.scatter), ..self.job };
        let submission = Submission {
            job,
            payload: Payload { script: self.text, env: pairs, stdout, stderr, umask, groups: Vec::new() },
        };
        if submission.encoded_len() > SUBMISSION_BYTES_MAX {
            return Err(Error { place: self.file, problem: Problem::TooLarge });
        }
        Ok(submission)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(text: &str) -> Result<(Vec<String>, Submission), Error> {
        let view = admin::wire::View::default();
        let script = Script::read("job.sh", text.as_bytes(), Resolver::new(&view, base::NodeId(1)))?;
        Ok((script.warnings.clone(), script.finish("/nowhere".as_ref(), &[], 0)?))
    }

    #[test]
    fn directives_are_read_up_to_the_first_command() {
        let text = "#!/bin/sh\n#PBS -N 'a b#c' -joe # why\n\n#PBS\t-l nodes=2:ppn=4, walltime=1:30:00,mem=1gb\n#PBS -q x -o head:/log\ntrue\n#PBS -N late\n";
        let (warnings, Submission { job, payload }) = read(text).unwrap();
        assert_eq!(
            (&job.name[..], job.cores(), job.ranks(), job.scatter, job.walltime),
            ("a b#c", 8, 8, true, Some(5_400))
        );
        assert_eq!((payload.stdout, payload.stderr), ("/log".into(), Vec::new()));
        assert_eq!(
            warnings.iter().map(|warning| &warning[8..14]).collect::<Vec<_>>(),
            ["line 4", "line 5", "line 7"]
        );
        assert_eq!(read(&format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap(), read(text).unwrap());
        let job = read("#PBS -l select=2:ncpus=4:mpiprocs=2+ncpus=3").unwrap().1.job;
        assert_eq!((job.cores(), job.ranks(), job.scatter), (11, 5, false));
    }

    #[test]
    fn a_malformed_directive_is_refused_with_its_line() {
        for bad in [
            "-l nodes=0",
            "-l nodes=far",
            "-l select=2:ncpus=x",
            "-l walltime=1h",
            "-l nodes",
            "-N",
            "-N 'a",
            "-j x",
            "–l nodes=1",
        ] {
            assert!(
                read(&format!("\n#PBS {bad}\n")).unwrap_err().to_string().starts_with("job.sh, line 2: "),
                "{bad}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn any_directive_is_a_job_or_an_error(text in "#PBS (-l |-N|nodes=|select=|ppn=|walltime=|[029:+,' é-]){0,10}") {
            prop_assert!(read(&text).iter().all(|(_, submission)| submission.job.cores() > 0));
        }
    }
}
