//! The PMI-1 server of one node. Ranks are numbered within the node here.

use super::barrier::Barrier;
use super::line::{Line, LineSplitter, excerpt};
use super::spawn::Parser;
use super::{KEY_BYTES_MAX, KVSNAME_MAX, PAIRS_PER_RANK_MAX, VALUE_BYTES_MAX, process_mapping};
use crate::protocol::{KeyValue, Spawn};
use base::limits::shrinkable;
use base::{JobId, NodeId, Time};
use std::collections::HashMap;
use std::time::Duration;

/// How long a rank of MPICH before 4.2 over UCX waits in the barrier of MPI_Finalize.
pub const LINGER: Duration = Duration::from_millis(300);
/// The prefixes of the keys under which MPICH exchanges network addresses: from version 3.4 on, and before it.
const ADDRESS_KEYS: [&str; 2] = ["-allgather-shm-", "bc-"];

/// An action that the PMI-1 server asks its caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAction {
    /// All local ranks are in the barrier: send what they have put, as lines of key, space and value.
    Fence(String),
    /// The rank has initialised or finalized.
    Phase { rank: u32, phase: RankPhase },
    /// Pass this request on to the job's name service.
    Name { rank: u32, line: String },
    /// Pass this request on to `ssirun`, and answer with [`Server::spawn_result`].
    Spawn { rank: u32, request: Spawn },
    /// Send these bytes to this rank.
    Reply {
        /// The rank.
        rank: u32,
        /// The reply, as complete lines.
        bytes: Vec<u8>,
    },
    /// The rank asked for the end of the job.
    Abort {
        /// The rank.
        rank: u32,
        /// The exit code that the rank gave, 0 to 255.
        code: u8,
        /// The rank's abort message; empty if it gave none.
        message: String,
    },
    /// The rank violated the PMI protocol, so the job cannot go on.
    Broken {
        /// The rank.
        rank: u32,
        /// A description of the violation.
        why: String,
    },
}

/// How far a rank's use of PMI has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum RankPhase {
    /// The rank has sent no PMI message; it may not be an MPI program.
    Fresh = 0,
    /// The rank has sent `init` but not yet `finalize`, so the other ranks depend on it.
    Joined = 1,
    /// The rank has sent `finalize`, so its exit no longer aborts the job.
    Finalized = 2,
}

#[derive(Debug, Default)]
struct RankConnection {
    lines: LineSplitter,
    app: usize,
    spawn: Parser,
    broken: bool,
}

/// The key-value space and the barrier of one job.
#[derive(Debug)]
pub struct Server {
    ranks: Vec<RankConnection>,
    kvsname: String,
    pairs: HashMap<String, String>,
    size: usize,
    universe: usize,
    /// The pairs that local ranks have put since the last fence.
    unsent: String,
    /// MPICH has exchanged its addresses.
    is_wired_up: bool,
    /// The fence in progress carries puts of this node.
    is_sending: bool,
    linger_until: Option<Time>,
    barrier: Barrier,
}

impl Server {
    /// Rank r of the job runs on `placement[r]`; `apps` has the application number of each local rank.
    pub fn new(job: JobId, placement: &[NodeId], apps: &[usize]) -> Server {
        let mapping = process_mapping(placement);
        let pairs = mapping.map(|mapping| ("PMI_process_mapping".to_owned(), mapping)).into_iter().collect();
        Server {
            ranks: apps.iter().map(|&app| RankConnection { app, ..RankConnection::default() }).collect(),
            kvsname: format!("kvs_{job}"),
            pairs,
            size: placement.len(),
            universe: placement.len(),
            unsent: String::new(),
            is_wired_up: false,
            is_sending: false,
            linger_until: None,
            barrier: Barrier::new(apps.len()),
        }
    }

    /// Sets which of the job's worlds this server belongs to. The key-value space starts with `pairs`.
    pub fn in_world(mut self, world: u32, universe: u32, pairs: &[KeyValue]) -> Server {
        if world != 0 {
            self.kvsname += &format!("_{world}");
        }
        self.pairs.extend(pairs.iter().map(|pair| (pair.key.clone(), pair.value.clone())));
        Server { universe: universe as usize, ..self }
    }

    /// The line that answers a spawn request.
    pub fn spawn_result(has_started: bool) -> &'static str {
        if has_started {
            "cmd=spawn_result rc=0\n"
        } else {
            "cmd=spawn_result rc=-1 status=-1 errcodes=-1 msg=refused\n"
        }
    }

    /// When [`Server::tick`] must be called, if nothing else happens.
    pub fn deadline(&self) -> Option<Time> {
        self.linger_until.filter(|_| self.is_wired_up && self.unsent.is_empty() && !self.is_sending)
    }

    /// Applies the finalize workaround (see `barrier`) when it is due, to the ranks that `uses_ucx` picks.
    pub fn tick(&mut self, now: Time, uses_ucx: impl FnMut(usize) -> bool) -> Vec<ServerAction> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return Vec::new();
        }
        self.linger_until = None;
        barrier_out(self.barrier.release_early(uses_ucx)).collect()
    }

    /// All nodes have joined the fence; `data` is what they sent.
    pub fn complete_fence(&mut self, now: Time, data: &[u8]) -> Vec<ServerAction> {
        for (key, value) in String::from_utf8_lossy(data).split('\n').filter_map(|line| line.split_once(' '))
        {
            self.is_wired_up |= ADDRESS_KEYS.iter().any(|prefix| key.starts_with(prefix));
            self.pairs.insert(key.to_owned(), value.to_owned());
        }
        self.is_sending = false;
        self.linger_until = Some(now + shrinkable(LINGER, Duration::ZERO));
        barrier_out(self.barrier.complete_fence()).chain(self.begin_fence()).collect()
    }

    fn begin_fence(&mut self) -> Option<ServerAction> {
        self.barrier.begin_fence().then(|| {
            self.is_sending = !self.unsent.is_empty();
            ServerAction::Fence(std::mem::take(&mut self.unsent))
        })
    }

    /// Handles bytes from `rank`, which need not be whole lines. After [`ServerAction::Broken`] the rank's input is ignored.
    pub fn receive(&mut self, now: Time, rank: u32, bytes: &[u8]) -> Vec<ServerAction> {
        let Some(from) = self.ranks.get_mut(rank as usize).filter(|from| !from.broken) else {
            return Vec::new();
        };
        let mut outputs = Vec::new();
        let broken = match from.lines.push(bytes) {
            Ok(lines) => lines.iter().find_map(|line| self.line(now, rank, line, &mut outputs).err()),
            Err(why) => Some(why),
        };
        if let Some(why) = broken {
            self.ranks[rank as usize].broken = true;
            outputs.push(ServerAction::Broken { rank, why });
        }
        outputs
    }

    fn line(
        &mut self,
        now: Time,
        rank: u32,
        bytes: &[u8],
        outputs: &mut Vec<ServerAction>,
    ) -> Result<(), String> {
        let spawn = &mut self.ranks[rank as usize].spawn;
        if spawn.takes(bytes) {
            outputs.extend(spawn.push(bytes)?.map(|request| ServerAction::Spawn { rank, request }));
            return Ok(());
        }
        let line = Line::parse(bytes)?;
        match line.command {
            "barrier_in" => {
                if !self.barrier.enter(rank as usize) {
                    return Err("barrier_in while it waits in the barrier".to_owned());
                }
                self.linger_until = Some(now + shrinkable(LINGER, Duration::ZERO));
                outputs.extend(self.begin_fence());
            }
            "publish_name" | "unpublish_name" | "lookup_name" => {
                outputs.push(ServerAction::Name { rank, line: String::from_utf8_lossy(bytes).into_owned() })
            }
            "abort" => outputs.push(abort(rank, &line)),
            _ => {
                let answer = self.answer(rank, &line, outputs)? + "\n";
                outputs.push(ServerAction::Reply { rank, bytes: answer.into_bytes() });
            }
        }
        Ok(())
    }

    fn answer(
        &mut self,
        rank: u32,
        line: &Line<'_>,
        outputs: &mut Vec<ServerAction>,
    ) -> Result<String, String> {
        Ok(match line.command {
            "init" => {
                outputs.push(ServerAction::Phase { rank, phase: RankPhase::Joined });
                // Reply with version 1.1 whichever version the client asks for: newer clients understand it.
                "cmd=response_to_init pmi_version=1 pmi_subversion=1 rc=0".to_owned()
            }
            "finalize" => {
                outputs.push(ServerAction::Phase { rank, phase: RankPhase::Finalized });
                "cmd=finalize_ack".to_owned()
            }
            "get_maxes" => {
                format!(
                    "cmd=maxes kvsname_max={KVSNAME_MAX} keylen_max={KEY_BYTES_MAX} vallen_max={VALUE_BYTES_MAX}"
                )
            }
            "get_appnum" => format!("cmd=appnum appnum={}", self.ranks[rank as usize].app),
            "get_universe_size" => format!("cmd=universe_size size={}", self.universe),
            "get_my_kvsname" => format!("cmd=my_kvsname kvsname={}", self.kvsname),
            "put" => self.put(line)?,
            "get" => self.get(line)?,
            "spawn" => Server::spawn_result(false).trim_end().to_owned(),
            other => return Err(format!("an unknown command: {:?}", excerpt(other))),
        })
    }

    fn put(&mut self, line: &Line<'_>) -> Result<String, String> {
        let (kvsname, key, value) = (line.need("kvsname")?, line.need("key")?, line.need("value")?);
        let refused = if kvsname != self.kvsname {
            "unknown_kvs"
        } else if key.is_empty() || key.len() > KEY_BYTES_MAX {
            "key_too_long"
        } else if value.len() > VALUE_BYTES_MAX {
            "value_too_long"
        } else if self.pairs.len() > PAIRS_PER_RANK_MAX * self.size {
            "kvs_full"
        } else if self.pairs.contains_key(key) {
            "duplicate_key"
        } else {
            self.pairs.insert(key.to_owned(), value.to_owned());
            self.unsent.extend([key, " ", value, "\n"]);
            return Ok("cmd=put_result rc=0 msg=success".to_owned());
        };
        Ok(format!("cmd=put_result rc=-1 msg={refused}"))
    }

    fn get(&self, line: &Line<'_>) -> Result<String, String> {
        let (kvsname, key) = (line.need("kvsname")?, line.need("key")?);
        Ok(match self.pairs.get(key).filter(|_| kvsname == self.kvsname) {
            Some(value) => format!("cmd=get_result rc=0 msg=success value={value}"),
            None => "cmd=get_result rc=-1 msg=key_not_found value=unknown".to_owned(),
        })
    }
}

fn barrier_out(ranks: Vec<u32>) -> impl Iterator<Item = ServerAction> {
    ranks.into_iter().map(|rank| ServerAction::Reply { rank, bytes: b"cmd=barrier_out\n".to_vec() })
}

fn abort(rank: u32, line: &Line<'_>) -> ServerAction {
    let code: i64 = line.field("exitcode").and_then(|code| code.trim().parse().ok()).unwrap_or(1);
    // Keep the low 8 bits, as exit(3) does.
    let code = (code & 0xff) as u8;
    let message = line.field("message").or(line.field("error_msg")).unwrap_or_default().to_owned();
    ServerAction::Abort { rank, code, message }
}

#[cfg(test)]
#[path = "server_tests.rs"]
mod tests;
