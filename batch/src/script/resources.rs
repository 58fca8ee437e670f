//! Parses the resource requests of `qsub -l`.

use super::{Script, ScriptErrorKind, expected};
use crate::job::{CHUNKS_MAX, Job, LABEL_BYTES_MAX, ResourceChunk};
use launcher::RANKS_MAX;

/// Resources that are not enforced, and change neither when nor where a job runs.
const IGNORED: [&str; 9] =
    ["vmem", "pvmem", "cput", "pcput", "file", "nice", "soft_walltime", "software", "site"];

/// What one chunk requests for each of its sets, besides cores and ranks.
#[derive(Clone, Default)]
struct ChunkRequest {
    memory: u64,
    threads: Option<u32>,
    gpus: u32,
    classes: Vec<String>,
}

/// The requests that can be resolved only once the job's chunks are known. Memory is in bytes.
#[derive(Default)]
pub struct ResourceRequests {
    /// Set if an option has replaced the job's chunks.
    chunks: Option<Vec<ChunkRequest>>,
    job_memory: Option<u64>,
    rank_memory: Option<u64>,
    job_gpus: Option<u32>,
    job_classes: Vec<String>,
}

/// The values of the chunks, or none if all have the default.
fn unless_default<T: Default + PartialEq>(values: impl Iterator<Item = T>) -> Vec<T> {
    Some(values.collect::<Vec<T>>())
        .filter(|all| all.iter().any(|one| *one != T::default()))
        .unwrap_or_default()
}

impl ResourceRequests {
    /// Sets the job's requests for each chunk. What no option has named stays, unless the chunks are new. Memory for the
    /// whole job is divided in proportion to cores.
    pub fn apply(&self, job: &mut Job) -> Result<(), ScriptErrorKind> {
        let is_new = self.chunks.is_some();
        let own = self.chunks.clone().unwrap_or_else(|| vec![ChunkRequest::default(); job.chunks.len()]);
        if is_new {
            job.chunk_threads.clear();
        }
        if is_new || self.job_memory.or(self.rank_memory).is_some() {
            let (whole, cores) = (u128::from(self.job_memory.unwrap_or(0)), u128::from(job.cores().max(1)));
            job.chunk_memory = unless_default(own.iter().zip(&job.chunks).map(|(own, chunk)| {
                match own.memory {
                    0 => ((whole * u128::from(chunk.cores) / cores) as u64)
                        .max(self.rank_memory.unwrap_or(0).saturating_mul(chunk.ranks.into())),
                    bytes => bytes,
                }
            }));
        }
        if is_new || self.job_gpus.is_some() {
            let sets: u32 = job.chunks.iter().map(|chunk| chunk.count).sum();
            let total = self.job_gpus.filter(|_| own.iter().all(|own| own.gpus == 0)).unwrap_or(0);
            if !total.is_multiple_of(sets) {
                return Err(ScriptErrorKind::UnevenGpus(total, sets));
            }
            job.chunk_gpus = unless_default(own.iter().map(|own| own.gpus + total / sets));
        }
        if is_new || !self.job_classes.is_empty() {
            job.chunk_classes = unless_default(
                own.iter().map(|own| [&own.classes[..], &self.job_classes].concat().join(",")),
            );
        }
        Ok(())
    }

    /// Describes each request that is not in `job`, which [`Self::apply`] has made from `before`.
    pub fn unmet(&self, before: &Job, job: &Job) -> Vec<String> {
        let own = self.chunks.as_deref().unwrap_or_default();
        let sized = || own.iter().zip(&job.chunks).filter(|(own, _)| own.memory > 0);
        let overridden = [
            ("mem", self.job_memory.is_some_and(|bytes| sized().next().is_some() && bytes != job.memory())),
            (
                "pmem",
                self.rank_memory.is_some_and(|bytes| {
                    sized().any(|(own, chunk)| own.memory != bytes.saturating_mul(chunk.ranks.into()))
                }),
            ),
            ("ngpus", self.job_gpus.is_some_and(|gpus| gpus != job.gpus())),
        ];
        let names_memory = self.job_memory.or(self.rank_memory).is_some();
        let dropped = [
            ("memory", !names_memory && !before.chunk_memory.is_empty() && job.chunk_memory.is_empty()),
            ("GPUs", self.job_gpus.is_none() && before.gpus() > 0 && job.gpus() == 0),
            ("a class", !before.chunk_classes.is_empty() && job.chunk_classes.is_empty()),
        ];
        let overridden = overridden.into_iter().filter(|(_, applies)| *applies).map(|(name, _)| {
            format!("ignoring -l {name} where a chunk has a value of its own; change it in select or nodes")
        });
        let dropped = dropped.into_iter().filter(|(_, applies)| *applies).map(|(what, _)| {
            format!("the new chunks replace the job's request for {what}; repeat it with -l to keep it")
        });
        overridden.chain(dropped).collect()
    }
}

fn gpu_count(text: &str) -> Result<u32, ScriptErrorKind> {
    text.parse::<u16>().map(u32::from).map_err(|_| expected(text, "a number of GPUs"))
}

fn class(text: &str) -> Result<String, ScriptErrorKind> {
    let is_valid = (1..=LABEL_BYTES_MAX).contains(&text.len()) && !text.contains([' ', '=']);
    is_valid.then(|| text.into()).ok_or_else(|| expected(text, "the name of a class of nodes"))
}

pub fn count(text: &str) -> Result<u32, ScriptErrorKind> {
    text.parse()
        .ok()
        .filter(|count| (1..=RANKS_MAX).contains(count))
        .ok_or_else(|| expected(text, "a number from 1 to 65536"))
}

fn walltime(text: &str) -> Result<u64, ScriptErrorKind> {
    let parts = text.rsplitn(4, ':').zip([1, 60, 3_600, 86_400]);
    let seconds: Option<u64> =
        parts.map(|(part, unit)| Some(u64::from(part.parse::<u32>().ok()?) * unit)).sum();
    seconds.filter(|seconds| *seconds > 0).ok_or_else(|| expected(text, "a time such as 1:30:00"))
}

/// Parses a memory size: bytes or 8-byte words, with a binary prefix. It may have a fraction.
fn size(text: &str) -> Result<u64, ScriptErrorKind> {
    let lower = text.to_ascii_lowercase();
    let (digits, unit) = lower.split_at(
        lower.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(lower.len()),
    );
    let (prefix, shift) =
        unit.strip_suffix('w').map_or((unit.strip_suffix('b').unwrap_or(unit), 0), |prefix| (prefix, 3));
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == prefix);
    let bytes = digits
        .parse::<f64>()
        .ok()
        .zip(power)
        .map(|(count, power)| count * (1u64 << (10 * power + shift)) as f64);
    let bytes = bytes.filter(|bytes| *bytes < u64::MAX as f64).map(|bytes| bytes.ceil() as u64);
    bytes.ok_or_else(|| expected(text, "a size such as 512mb or 4gb"))
}

impl Script<'_> {
    /// `OMP_NUM_THREADS` of each chunk; empty if no chunk names `ompthreads`, or the variable is given for the whole job.
    pub(super) fn chunk_threads(&self) -> Vec<u32> {
        let is_given = self.variables.iter().any(|entry| entry.split('=').next() == Some("OMP_NUM_THREADS"));
        let own = self.requests.chunks.as_deref().unwrap_or_default();
        if is_given || own.iter().all(|own| own.threads.is_none()) {
            return Vec::new();
        }
        own.iter().zip(&self.job.chunks).map(|(own, chunk)| own.threads.unwrap_or(chunk.cores)).collect()
    }

    /// One entry of the list of `-l`. As in `ncpus=2:mem=200mb`, colons may separate resources too, but not within chunks.
    pub(super) fn resources(&mut self, mut entry: &str) -> Result<(), ScriptErrorKind> {
        loop {
            let has_chunks = ["select=", "nodes=", "place="]
                .iter()
                .any(|name| entry.to_ascii_lowercase().starts_with(name));
            let starts_resource =
                |at: &usize| entry[at + 1..].split(':').next().is_some_and(|part| part.contains('='));
            let end = entry.match_indices(':').map(|(at, _)| at).find(starts_resource);
            let Some(end) = end.filter(|_| !has_chunks) else { return self.resource(entry) };
            self.resource(&entry[..end])?;
            entry = &entry[end + 1..];
        }
    }

    fn resource(&mut self, resource: &str) -> Result<(), ScriptErrorKind> {
        let (name, value) = resource.split_once('=').ok_or_else(|| expected(resource, "RESOURCE=VALUE"))?;
        match name.to_ascii_lowercase().as_str() {
            "walltime" => self.job.walltime = Some(walltime(value)?),
            "nodes" | "select" if value.split('+').count() > CHUNKS_MAX => {
                return Err(expected(value, "at most 64 parts"));
            }
            kind @ ("nodes" | "select") => {
                let chunks = value.split('+').map(|chunk| self.chunk(chunk, kind == "nodes"));
                let (chunks, requests) = chunks.collect::<Result<_, _>>()?;
                (self.job.chunks, self.requests.chunks) = (chunks, Some(requests));
                self.job.scatter = kind == "nodes";
            }
            "procs" => {
                self.job.chunks =
                    vec![ResourceChunk { count: count(value)?, cores: 1, ranks: 1, node: None }];
                (self.job.scatter, self.requests.chunks) = (false, Some(vec![ChunkRequest::default()]));
            }
            "ppn" | "ncpus" => {
                let cores = count(value)?;
                self.job.chunks.iter_mut().for_each(|chunk| (chunk.cores, chunk.ranks) = (cores, cores));
            }
            "mem" => self.requests.job_memory = Some(size(value)?),
            "pmem" => self.requests.rank_memory = Some(size(value)?),
            "ngpus" | "gpus" => self.requests.job_gpus = Some(gpu_count(value)?),
            "class" | "feature" => self.requests.job_classes.push(class(value)?),
            "place" => self.placement(value)?,
            _ => self.other_resource(resource)?,
        }
        Ok(())
    }

    fn other_resource(&mut self, resource: &str) -> Result<(), ScriptErrorKind> {
        let lower = resource.to_ascii_lowercase();
        match lower.split_once('=') {
            Some(("ompthreads", threads)) => {
                self.variables.push(format!("OMP_NUM_THREADS={}", count(threads)?))
            }
            Some(("arch", "linux")) => {}
            Some((name, _)) if IGNORED.contains(&name) => {
                self.ignore(&format!("{name}, which is not enforced"))
            }
            _ => return Err(ScriptErrorKind::unsupported("resource", resource)),
        }
        Ok(())
    }

    fn placement(&mut self, value: &str) -> Result<(), ScriptErrorKind> {
        (self.scatter, self.job.pack, self.job.exclusive) = (None, false, false);
        for part in value.to_ascii_lowercase().split(':') {
            match part {
                "scatter" | "vscatter" => (self.scatter, self.job.pack) = (Some(true), false),
                "free" | "pack" => (self.scatter, self.job.pack) = (Some(false), part == "pack"),
                "excl" | "exclhost" | "shared" => self.job.exclusive = part != "shared",
                _ => return Err(ScriptErrorKind::unsupported("placement", part)),
            }
        }
        Ok(())
    }

    /// Parses one chunk: `2:ppn=4` or `node1:ppn=4` of `nodes`, or `2:ncpus=4:mpiprocs=2` of `select`. In `nodes`,
    /// a bare word behind the first is a class.
    fn chunk(
        &mut self,
        text: &str,
        may_name_host: bool,
    ) -> Result<(ResourceChunk, ChunkRequest), ScriptErrorKind> {
        let (mut chunk, mut own) =
            (ResourceChunk { count: 1, cores: 1, ranks: 1, node: None }, ChunkRequest::default());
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
                Some(("mem", bytes)) => own.memory = size(bytes)?,
                Some(("ompthreads", each)) => own.threads = Some(count(each)?),
                Some(("ngpus" | "gpus", gpus)) => own.gpus = gpu_count(gpus)?,
                Some(("class", name)) => own.classes.push(class(name)?),
                None if may_name_host => own.classes.push(class(part)?),
                _ => self.other_resource(part)?,
            }
        }
        Ok((chunk, own))
    }
}
