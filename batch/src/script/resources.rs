//! Parses the resource requests of `qsub -l`.

use super::{Script, ScriptErrorKind, expected};
use crate::job::{CHUNKS_MAX, ResourceChunk};
use launcher::RANKS_MAX;

/// Resources that are not enforced, and change neither when nor where a job runs.
const IGNORED: [&str; 9] =
    ["vmem", "pvmem", "cput", "pcput", "file", "nice", "soft_walltime", "software", "site"];

/// Requests for memory, in bytes; 0 is none.
#[derive(Default)]
pub struct MemoryRequest {
    /// The bytes per set of cores, for each chunk.
    chunks: Vec<u64>,
    whole_job: u64,
    per_rank: u64,
}

impl MemoryRequest {
    /// The bytes per set of cores, for each chunk. A request for the whole job is divided in proportion to cores.
    pub fn by_chunk(&self, chunks: &[ResourceChunk], cores: u32) -> Vec<u64> {
        let bytes = |(index, chunk): (usize, &ResourceChunk)| match self.chunks.get(index) {
            Some(&own @ 1..) => own,
            _ => {
                let share = u128::from(self.whole_job) * u128::from(chunk.cores) / u128::from(cores.max(1));
                (share as u64).max(self.per_rank.saturating_mul(chunk.ranks.into()))
            }
        };
        let all: Vec<u64> = chunks.iter().enumerate().map(bytes).collect();
        if all.iter().all(|bytes| *bytes == 0) { Vec::new() } else { all }
    }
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

/// Parses a memory size: bytes or 8-byte words, with a binary prefix.
fn size(text: &str) -> Result<u64, ScriptErrorKind> {
    let lower = text.to_ascii_lowercase();
    let (digits, unit) =
        lower.split_at(lower.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(lower.len()));
    let (prefix, shift) =
        unit.strip_suffix('w').map_or((unit.strip_suffix('b').unwrap_or(unit), 0), |prefix| (prefix, 3));
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == prefix);
    let bytes = digits
        .parse::<u64>()
        .ok()
        .zip(power)
        .and_then(|(count, power)| count.checked_mul(1 << (10 * power + shift)));
    bytes.ok_or_else(|| expected(text, "a size such as 512mb or 4gb"))
}

impl Script<'_> {
    /// `OMP_NUM_THREADS` of each chunk; empty if no chunk names `ompthreads`, or the variable is given for the whole job.
    pub(super) fn chunk_threads(&self) -> Vec<u32> {
        let is_given = self.variables.iter().any(|entry| entry.split('=').next() == Some("OMP_NUM_THREADS"));
        if is_given || self.threads.iter().all(Option::is_none) {
            return Vec::new();
        }
        self.threads
            .iter()
            .zip(&self.job.chunks)
            .map(|(threads, chunk)| threads.unwrap_or(chunk.cores))
            .collect()
    }

    pub(super) fn resource(&mut self, resource: &str) -> Result<(), ScriptErrorKind> {
        let (name, value) = resource.split_once('=').ok_or_else(|| expected(resource, "RESOURCE=VALUE"))?;
        match name.to_ascii_lowercase().as_str() {
            "walltime" => self.job.walltime = Some(walltime(value)?),
            "nodes" | "select" if value.split('+').count() > CHUNKS_MAX => {
                return Err(expected(value, "at most 64 parts"));
            }
            kind @ ("nodes" | "select") => {
                (self.job.chunks, (self.memory.chunks, self.threads)) = value
                    .split('+')
                    .map(|chunk| self.chunk(chunk, kind == "nodes"))
                    .collect::<Result<_, _>>()?;
                self.job.scatter = kind == "nodes";
            }
            "procs" => {
                self.job.chunks =
                    vec![ResourceChunk { count: count(value)?, cores: 1, ranks: 1, node: None }];
                (self.job.scatter, self.memory.chunks, self.threads) = (false, Vec::new(), Vec::new());
            }
            "ppn" | "ncpus" => {
                let cores = count(value)?;
                self.job.chunks.iter_mut().for_each(|chunk| (chunk.cores, chunk.ranks) = (cores, cores));
            }
            "mem" => self.memory.whole_job = size(value)?,
            "pmem" => self.memory.per_rank = size(value)?,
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
            Some(("ngpus" | "gpus", "0") | ("arch", "linux")) => {}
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

    /// Parses one chunk: `2:ppn=4` or `node1:ppn=4` of `nodes`, or `2:ncpus=4:mpiprocs=2` of `select`. Also returns the
    /// memory and the `ompthreads` of each of its sets of cores.
    fn chunk(
        &mut self,
        text: &str,
        may_name_host: bool,
    ) -> Result<(ResourceChunk, (u64, Option<u32>)), ScriptErrorKind> {
        let (mut chunk, mut memory, mut threads) =
            (ResourceChunk { count: 1, cores: 1, ranks: 1, node: None }, 0, None);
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
                Some(("mem", bytes)) => memory = size(bytes)?,
                Some(("ompthreads", each)) => threads = Some(count(each)?),
                _ => self.other_resource(part)?,
            }
        }
        Ok((chunk, (memory, threads)))
    }
}
