//! Reads a job script and its `#PBS` directives.

pub(crate) mod options;
mod resources;

use crate::job::{Dependency, Job, JobPayload, ResourceChunk, SUBMISSION_BYTES_MAX, Submission};
use crate::runner::{INDEX_PATTERN, is_common_file};
use launcher::hosts::{self, Resolver};
use prost::Message;
use resources::ResourceRequests;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Variables that a job gets without `-V`, also as `PBS_O_NAME`.
pub(crate) const KEPT: [&str; 8] = ["HOME", "LOGNAME", "USER", "PATH", "SHELL", "LANG", "TZ", "MAIL"];

/// A script that cannot be submitted.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct Error {
    place: String,
    problem: ScriptErrorKind,
}

/// What is wrong with a script or one of its options.
#[derive(Debug, thiserror::Error)]
enum ScriptErrorKind {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Host(#[from] hosts::Error),
    #[error("a script and its environment may have at most {} KiB", SUBMISSION_BYTES_MAX >> 10)]
    TooLarge,
    #[error("this is not a script: it is empty or binary")]
    NoScript,
    #[error(
        "{0} GPUs cannot be divided evenly among {1} chunks; give ngpus for each, as in select=2:ngpus=1"
    )]
    UnevenGpus(u32, u32),
    #[error("a quote is not closed")]
    Quote,
    #[error("-{0} needs a value")]
    NoValue(char),
    #[error("{0:?}: expected {1}")]
    Expected(String, &'static str),
    #[error(
        "the {0} {1:?} is not supported, and ignoring it could change when, where or how the job runs; remove it"
    )]
    Unsupported(&'static str, String),
}

impl ScriptErrorKind {
    fn unsupported(kind: &'static str, text: &str) -> ScriptErrorKind {
        ScriptErrorKind::Unsupported(kind, text.chars().take(64).collect())
    }
}

fn expected(found: &str, what: &'static str) -> ScriptErrorKind {
    ScriptErrorKind::Expected(found.chars().take(64).collect(), what)
}

/// Converts a script with a byte order mark, UTF-16 or CR line ends to plain Unix text. Any other script is unchanged.
pub(crate) fn normalize(bytes: &[u8]) -> Vec<u8> {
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
    /// A message for each ignored option, with its location.
    pub warnings: Vec<String>,
    /// `-W block=true`: the submitter wants to wait for the job's end.
    pub blocks: bool,
    /// `-W group_list`: a group's name or number, which the caller resolves for [`JobPayload::group`].
    pub group: Option<String>,
    resolver: Resolver<'a>,
    file: String,
    place: String,
    text: Vec<u8>,
    job: Job,
    /// The dependencies from `#PBS` directives, which apply unless the command line has its own.
    dependencies: Vec<Dependency>,
    requests: ResourceRequests,
    /// Whether `-l place` asks for a separate node for each chunk.
    scatter: Option<bool>,
    is_torque_array: bool,
    subjob_limit: Option<u32>,
    outputs: [String; 2],
    /// The index in `outputs` of the stream that `-j` merges into the other stream.
    joined: Option<usize>,
    exports_all: bool,
    variables: Vec<String>,
    shell: String,
    directory: Option<String>,
    umask: Option<u32>,
}

impl<'a> Script<'a> {
    /// Reads the script called `file`. As in PBS, directives end at its first command.
    pub fn read(file: &str, source: impl Read, resolver: Resolver<'a>) -> Result<Script<'a>, Error> {
        let job = Job {
            name: file.rsplit('/').next().unwrap_or(file).into(),
            chunks: vec![ResourceChunk { count: 1, cores: 1, ranks: 1, node: None }],
            ..Job::default()
        };
        let mut script = Script::new(file, job, resolver);
        match script.parse(source) {
            Ok(()) => Ok(script),
            Err(problem) => Err(Error { place: script.place, problem }),
        }
    }

    /// Starts from a job in the queue, for the options of `qalter`.
    pub fn of_job(job: Job, resolver: Resolver<'a>) -> Script<'a> {
        Script::new(&job.full_id().to_string(), job, resolver)
    }

    fn new(file: &str, job: Job, resolver: Resolver<'a>) -> Script<'a> {
        Script {
            warnings: Vec::new(),
            blocks: false,
            group: None,
            resolver,
            file: file.into(),
            place: file.into(),
            text: Vec::new(),
            job,
            dependencies: Vec::new(),
            requests: ResourceRequests::default(),
            scatter: None,
            is_torque_array: false,
            subjob_limit: None,
            outputs: Default::default(),
            joined: None,
            exports_all: false,
            variables: Vec::new(),
            shell: String::new(),
            directory: None,
            umask: None,
        }
    }

    fn parse(&mut self, source: impl Read) -> Result<(), ScriptErrorKind> {
        if source.take(SUBMISSION_BYTES_MAX as u64 + 1).read_to_end(&mut self.text)? > SUBMISSION_BYTES_MAX {
            return Err(ScriptErrorKind::TooLarge);
        }
        self.text = normalize(&self.text);
        let text = String::from_utf8_lossy(&self.text).replace('\u{a0}', " ");
        if text.trim().lines().next().is_none_or(|line| line.contains('\0')) {
            return Err(ScriptErrorKind::NoScript);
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
                None if line.starts_with("#SBATCH") => self.ignore("a directive of Slurm; write it as #PBS"),
                None => is_header &= line.is_empty() || line.starts_with('#'),
            }
        }
        self.dependencies = std::mem::take(&mut self.job.dependencies);
        Ok(())
    }

    fn ignore(&mut self, what: &str) {
        self.warnings.push(format!("{}: ignoring {what}", self.place));
    }

    /// Applies an option of the command line, by its letter in qsub.
    pub fn option(&mut self, letter: char, value: &str) -> Result<(), Error> {
        self.place = format!("-{letter}");
        self.apply(letter, value).map_err(|problem| Error { place: self.place.clone(), problem })
    }

    /// The job with all options applied, for [`crate::Client::alter`].
    pub fn altered(&self) -> Result<Job, Error> {
        let mut job = self.job.clone();
        job.scatter = self.scatter.unwrap_or(job.scatter);
        self.requests.apply(&mut job).map_err(|problem| Error { place: self.file.clone(), problem })?;
        let threads = self.chunk_threads();
        if threads.iter().any(|each| *each != threads[0]) {
            job.chunk_threads = threads;
        }
        Ok(job)
    }

    /// [`Script::warnings`], and those that only all options together can show.
    pub fn all_warnings(&self) -> Vec<String> {
        let unmet = self.altered().map(|job| self.requests.unmet(&self.job, &job)).unwrap_or_default();
        self.warnings
            .iter()
            .cloned()
            .chain(unmet.iter().map(|what| format!("{}: {what}", self.file)))
            .collect()
    }

    /// The job, submitted from `directory` with this environment and umask.
    pub fn finish(
        self,
        directory: &Path,
        env: &[(OsString, OsString)],
        umask: u32,
    ) -> Result<Submission, Error> {
        let start =
            self.directory.as_ref().map(|path| directory.join(path).components().collect::<PathBuf>());
        let [stdout, stderr] = [0, 1].map(|index| self.output(index, directory));
        let mut job = self.altered()?;
        let payload = JobPayload {
            env: self.environment(start.as_deref().unwrap_or(directory), env),
            script: self.text,
            stdout,
            stderr,
            umask: self.umask.unwrap_or(umask),
            groups: Vec::new(),
            group: None,
            shell: self.shell.into(),
            directory: start.unwrap_or_default().into_os_string().into_vec(),
        };
        job.array.iter_mut().for_each(|array| array.limit = self.subjob_limit.or(array.limit));
        if job.dependencies.is_empty() {
            job.dependencies = self.dependencies;
        }
        let submission = Submission { job, payload };
        if submission.encoded_len() > SUBMISSION_BYTES_MAX {
            return Err(Error { place: self.file, problem: ScriptErrorKind::TooLarge });
        }
        Ok(submission)
    }

    fn output(&self, index: usize, directory: &Path) -> Vec<u8> {
        let given = &self.outputs[index];
        match directory.join(given) {
            _ if self.joined == Some(index) => Vec::new(),
            path if path.is_dir() || given.ends_with('/') => path.join("").into_os_string().into_vec(),
            path if self.is_torque_array && is_common_file(path.as_os_str().as_bytes()) => {
                [path.as_os_str().as_bytes(), b"-", INDEX_PATTERN.as_bytes()].concat()
            }
            path => path.into_os_string().into_vec(),
        }
    }

    fn environment(&self, workdir: &Path, env: &[(OsString, OsString)]) -> Vec<Vec<u8>> {
        let pair = |name: &[u8], value: &[u8]| [name, b"=", value].concat();
        let mut pairs = vec![
            pair(b"PBS_O_WORKDIR", workdir.as_os_str().as_bytes()),
            pair(b"PBS_O_HOST", rustix::system::uname().nodename().to_bytes()),
        ];
        pairs.extend(
            self.chunk_threads().first().map(|first| format!("OMP_NUM_THREADS={first}").into_bytes()),
        );
        // If this command runs inside a batch job, that job's variables would describe the wrong allocation.
        for (name, value) in env.iter().filter(|(name, _)| {
            !["PBS_", "SLURM_", "SLURMD_"].iter().any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
        }) {
            let is_kept = KEPT.iter().any(|kept| name == kept);
            let is_exported = self.exports_all && name != "OMP_NUM_THREADS";
            if is_kept || is_exported || self.variables.iter().any(|wanted| name == wanted.as_str()) {
                pairs.push(pair(name.as_bytes(), value.as_bytes()));
            }
            pairs.extend(is_kept.then(|| pair(&[b"PBS_O_", name.as_bytes()].concat(), value.as_bytes())));
        }
        pairs.extend(
            self.variables
                .iter()
                .filter(|variable| variable.contains('='))
                .map(|variable| variable.clone().into_bytes()),
        );
        pairs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(text: &str) -> Result<(Vec<String>, Submission), Error> {
        let view = admin::wire::View::default();
        let script = Script::read("job.sh", text.as_bytes(), Resolver::new(&view, base::NodeId(1)))?;
        Ok((script.all_warnings(), script.finish("/nowhere".as_ref(), &[], 0)?))
    }

    #[test]
    fn directives_are_read_up_to_the_first_command() {
        let text = "#!/bin/sh\n#PBS -N 'a b#c' -joe # why\n\n#PBS\t-l nodes=2:ppn=4, walltime=1:30:00,cput=1\n#SBATCH -n 2\n#PBS -q x -A y -m abe -M a@b -o head:/log\ntrue\n#PBS -N late\n";
        let (warnings, Submission { job, payload }) = read(text).unwrap();
        assert_eq!(
            (&job.name[..], job.cores(), job.ranks(), job.scatter, job.walltime),
            ("a b#c", 8, 8, true, Some(5_400))
        );
        assert_eq!((payload.stdout, payload.stderr), ("/log".into(), Vec::new()));
        assert_eq!(
            warnings.iter().map(|warning| &warning[8..14]).collect::<Vec<_>>(),
            ["line 4", "line 5", "line 6", "line 6", "line 6", "line 8"]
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
            "-l mem=1.5.gb",
            "-l select=1:ngpus=many",
            "-l select=1:bigmem",
            "-l ncpus=2:colour=red",
            "-r maybe",
            "-W signal=KILL@5",
            "-l place=scatter:group=rack",
            "-W depend=beforeok:1",
            "-W depend=afterok:",
            "-W depend=afterok:$FIRST",
            "-W stagein=a@b:c",
            "-W group_list=a@far",
            "-W group_list=a,b",
            "-J 3-1",
            "-a noon",
            "-p 10",
            "-u other",
            "-q work@far",
            "-VI",
        ] {
            assert!(
                read(&format!("\n#PBS {bad}\n")).unwrap_err().to_string().starts_with("job.sh, line 2: "),
                "{bad}"
            );
        }
    }

    #[test]
    fn memory_is_requested_for_a_chunk_a_rank_or_the_job() {
        for (resources, wanted) in [
            ("select=2:mem=3KB+ncpus=2:mem=1kw", vec![3_072, 8_192]),
            ("mem=6kb,nodes=1:ppn=4+2", vec![4_096, 1_024]),
            ("nodes=2:ppn=3,pmem=1m", vec![3 << 20]),
            ("mem=0", vec![]),
            ("mem=1.5kb", vec![1_536]),
            ("walltime=1:00:00:ncpus=2:mem=0.25mb", vec![1 << 18]),
        ] {
            assert_eq!(read(&format!("#PBS -l {resources}")).unwrap().1.job.chunk_memory, wanted);
        }
    }

    #[test]
    fn gpus_and_classes_are_requested_for_a_chunk_or_the_job() {
        for (resources, gpus, classes) in [
            ("ngpus=2", vec![2], vec![]),
            ("select=2:ngpus=1:class=a+ncpus=2,class=b", vec![1, 0], vec!["a,b", "b"]),
            ("nodes=2:ppn=2:gpus=3:big:ib", vec![3], vec!["big,ib"]),
            ("ngpus=4,nodes=2", vec![2], vec![]),
            ("select=1:ngpus=0", vec![], vec![]),
        ] {
            let job = read(&format!("#PBS -l {resources}")).unwrap().1.job;
            assert_eq!(
                (job.chunk_gpus, Vec::from_iter(job.chunk_classes.iter().map(|own| &own[..]))),
                (gpus, classes)
            );
        }
        assert!(read("#PBS -l nodes=2,ngpus=3").unwrap_err().to_string().contains("evenly"));
    }

    #[test]
    fn an_alteration_keeps_what_it_does_not_name() {
        let job = read("#PBS -l select=2:ngpus=1:mem=1kb -A lab -r y -W signal=B:usr1@5").unwrap().1.job;
        assert_eq!(
            job.warning,
            Some(crate::TimeWarning { signal: libc::SIGUSR1, seconds: 5, to_script: true })
        );
        let view = admin::wire::View::default();
        let alter = |resources| {
            let mut script = Script::of_job(job.clone(), Resolver::new(&view, base::NodeId(1)));
            script.option('l', resources).and_then(|()| script.altered()).unwrap()
        };
        assert_eq!(alter("walltime=9"), Job { walltime: Some(9), ..job.clone() });
        assert_eq!(
            alter("mem=4kb,ngpus=0"),
            Job { chunk_memory: vec![2_048], chunk_gpus: vec![], ..job.clone() }
        );
        assert_eq!((alter("select=3").gpus(), alter("select=3").memory()), (0, 0));
    }

    #[test]
    fn a_request_that_the_chunks_override_or_replace_gets_a_warning() {
        let view = admin::wire::View::default();
        for (resources, altered, wanted) in [
            ("select=1:ngpus=1,ngpus=2", None, vec!["-l ngpus"]),
            ("select=1:mem=1kb,mem=1gb,pmem=2kb", None, vec!["-l mem", "-l pmem"]),
            ("select=2:mem=1kb:ngpus=1,mem=2kb,pmem=1kb,ngpus=2", None, vec![]),
            ("nodes=3,mem=1kb,ngpus=3", None, vec![]),
            ("mem=1kb,ngpus=1,class=a", Some("nodes=2"), vec!["memory", "GPUs", "a class"]),
            ("mem=1kb,ngpus=1,class=a", Some("nodes=2:a,mem=0,ngpus=0"), vec![]),
            ("mem=1kb,ngpus=1,class=a", Some("ncpus=2"), vec![]),
        ] {
            let (mut warnings, submission) = read(&format!("#PBS -l {resources}")).unwrap();
            if let Some(altered) = altered {
                let mut script = Script::of_job(submission.job, Resolver::new(&view, base::NodeId(1)));
                script.option('l', altered).unwrap();
                warnings = script.all_warnings();
            }
            assert_eq!(warnings.len(), wanted.len(), "{resources}: {warnings:?}");
            assert!(warnings.iter().zip(wanted).all(|(text, part)| text.contains(part)), "{warnings:?}");
        }
    }

    #[test]
    fn dependencies_add_up_and_quoted_values_keep_their_commas() {
        let text = "#PBS -W depend=afterok:1.ssi:2[],afterany:3[4],umask=27\n#PBS -W depend=after:5 -hV\n\
                    #PBS -v \"A='a,b',B=it's\" -v C=\"c,d\",D=e";
        let Submission { job, payload } = read(text).unwrap().1;
        let dependencies: Vec<String> = job.dependencies.iter().map(ToString::to_string).collect();
        assert_eq!(dependencies, ["afterok:1.ssi", "afterok:2.ssi", "afterany:3[4].ssi", "after:5.ssi"]);
        assert_eq!((job.user_hold, payload.umask), (true, 0o27));
        assert_eq!(payload.env[2..].join(&b' '), b"A=a,b B=it's C=c,d D=e");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn any_directive_is_a_job_or_an_error(text in "#PBS (-l |-[NJavW]|nodes=|select=|ppn=|mem=|ngpus=|signal=|@|[.]|depend=after|walltime=|[029:+,'=k é-]){0,10}") {
            prop_assert!(read(&text).iter().all(|(_, submission)| submission.job.cores() > 0));
        }
    }
}
