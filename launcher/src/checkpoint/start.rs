//! Decides whether a launch with `--checkpoint` starts, resumes or is refused, and plans its containers.

use super::directory::{INPUT, JobRecord, JobState, SavedJob, random};
use super::logs::{self, Claim};
use super::{Checkpoint, CheckpointError};
use crate::protocol::saving::{ContainerPlan, UndoPlan};
use crate::protocol::{LaunchPlan, PlanNode};
use crate::{App, LaunchSpec, StdinTarget};
use base::NodeId;
use pm::migrate::checkpoint::container::{FileMark, Member, Network, PRIVATE_DIRECTORIES};
use rustix::fs::{FileType, OFlags};
use rustix::stdio::{stderr, stdin, stdout};
use std::cmp::Reverse;
use std::fs::File;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

fn kind_of(stream: BorrowedFd<'_>) -> Option<FileType> {
    rustix::fs::fstat(stream).ok().map(|found| FileType::from_raw_mode(found.st_mode))
}

fn directory_of(app: &App) -> PathBuf {
    let here = std::env::current_dir().unwrap_or_default();
    app.wdir.as_ref().map_or(here.clone(), |wdir| here.join(wdir))
}

/// What a resume must repeat: the programs, their rank counts and directories, and the form of the output. The nodes
/// and the environment may differ, since a batch system changes them.
pub fn command_of(launch: &LaunchSpec) -> Vec<Vec<u8>> {
    let mut words = Vec::<Vec<u8>>::new();
    words.extend(launch.label.then(|| "--label".into()));
    for (option, pattern) in ["--outfile-pattern", "--error"].iter().zip(&launch.output_files) {
        words.extend(pattern.as_ref().map(|pattern| format!("{option}={pattern}").into()));
    }
    for (index, app) in launch.apps.iter().enumerate() {
        words.extend((index > 0).then(|| ":".into()));
        words.extend(["-n".into(), app.placement.len().to_string().into(), "--wdir".into()]);
        words.push(directory_of(app).into_os_string().into_vec());
        words.extend(app.command.iter().map(|word| word.as_bytes().to_vec()));
    }
    words
}

/// True if the ranks' output will go to this file again. Only our own streams may grow, and they may be other files now.
fn is_continued(mark: &FileMark, launch: &LaunchSpec) -> bool {
    let identity = |found: rustix::fs::Stat| (found.st_dev, found.st_ino);
    let is_file = |stream| {
        rustix::fs::stat(mark.path())
            .is_ok_and(|file| rustix::fs::fstat(stream).map(identity) == Ok(identity(file)))
    };
    let mut streams = [stdout(), stderr()].into_iter().zip(&launch.output_files);
    !mark.may_grow() || streams.any(|(stream, pattern)| pattern.is_none() && is_file(stream))
}

/// The node for each container, whose numbers of ranks are `sizes`. `slots` has the number of ranks that each node may
/// get.
fn assign(sizes: &[usize], slots: &[usize]) -> Vec<usize> {
    let (mut nodes, mut free) =
        (vec![0; sizes.len()], Vec::from_iter(slots.iter().map(|slots| *slots as i64)));
    let mut order = Vec::from_iter(0..sizes.len());
    order.sort_by_key(|container| Reverse(sizes[*container]));
    for container in order {
        nodes[container] = (0..free.len()).min_by_key(|node| Reverse(free[*node])).unwrap_or(0);
        free[nodes[container]] -= sizes[container] as i64;
    }
    nodes
}

impl Checkpoint {
    /// Checks the launch. Returns the exit code if its job has finished already.
    pub(crate) fn admit(&self, launch: &LaunchSpec) -> Result<Option<u8>, CheckpointError> {
        // Also if it is refused, so that a later attempt finds the output as it was.
        if self.record.is_some() {
            self.claim_logs();
        }
        let options = [
            (launch.gpus_per_rank.is_some(), "--gpus-per-task, because the state of a GPU cannot be saved"),
            (launch.unbuffered, "--unbuffered, because a terminal cannot be saved"),
            (launch.dry_run, "--dry-run"),
        ];
        if let Some((_, option)) = options.into_iter().find(|option| option.0) {
            return Err(CheckpointError::Unsupported(option));
        }
        for app in &launch.apps {
            let program = app.command.first().map(PathBuf::from).filter(|program| program.is_absolute());
            let is_hidden = |path: &PathBuf| {
                path.parent()
                    .is_some_and(|parent| PRIVATE_DIRECTORIES.iter().any(|own| parent.starts_with(own)))
            };
            if let Some(path) = program.into_iter().chain([directory_of(app)]).find(is_hidden) {
                return Err(CheckpointError::Hidden(path));
            }
        }
        if let Some(record) =
            self.record.iter().chain(&self.abandoned).find(|own| own.command != command_of(launch))
        {
            let command = String::from_utf8_lossy(&record.command.join(&b' ')).into_owned();
            return Err(CheckpointError::OtherCommand { path: self.path.clone(), command });
        }
        self.check_owner()?;
        match &self.record {
            Some(record) if record.state() == JobState::Finished => return Ok(Some(record.code as u8)),
            Some(record) if self.saved().is_none() && record.protection.is_none() => {
                return Err(CheckpointError::Lost(self.path.clone()));
            }
            _ => {}
        }
        let streams = [(stdout(), "standard output"), (stderr(), "standard error")];
        for ((stream, name), _) in
            streams.into_iter().zip(&launch.output_files).filter(|(_, own)| own.is_none())
        {
            let appends = rustix::fs::fcntl_getfl(stream).is_ok_and(|flags| flags.contains(OFlags::APPEND));
            if kind_of(stream) == Some(FileType::RegularFile) && !appends {
                return Err(CheckpointError::Truncating(name));
            }
        }
        self.undo()?;
        match self.saved() {
            Some(saved) if self.is_spent(saved.attempt) => Err(CheckpointError::Spent(self.path.clone())),
            Some(saved)
                if !self.may_be_copy
                    && self.image_inode(saved.attempt).is_ok_and(|inode| inode != saved.image_inode) =>
            {
                Err(CheckpointError::Copied(self.path.clone()))
            }
            Some(saved) => {
                match saved
                    .output
                    .marks
                    .iter()
                    .find(|mark| is_continued(mark, launch) && !mark.holds() && !self.has_kept(mark.path()))
                {
                    Some(mark) => Err(CheckpointError::OutputChanged(mark.path().into())),
                    None => self.protect(launch).map(|()| None),
                }
            }
            None => self.begin(launch).map(|()| None),
        }
    }

    /// Refuses the directory of another subjob, and the exit code of another job. A script that is submitted again
    /// passes its finished steps on the way to the saved one, and takes them over.
    fn check_owner(&self) -> Result<(), CheckpointError> {
        let Some((record, owner)) = self.record.as_ref().zip(self.owner()) else { return Ok(()) };
        let is_others_result = record.state() == JobState::Finished && owner.job() != self.caller.job();
        if self.caller.is_other_subjob(owner) || is_others_result && !self.has_saved_sibling(owner) {
            return Err(CheckpointError::OtherJob { path: self.path.clone(), owner: owner.name() });
        }
        if is_others_result {
            self.store(&JobRecord { owner: Some(self.next_owner()), ..record.clone() }).map_err(|error| {
                CheckpointError::Directory { path: self.path.clone(), source: error.source }
            })?;
        }
        Ok(())
    }

    /// Copies the standard input, and records that the job runs.
    fn begin(&self, launch: &LaunchSpec) -> Result<(), CheckpointError> {
        let failed = |source| CheckpointError::Directory { path: self.path.clone(), source };
        let copy = self.path.join(INPUT);
        // A job that has gone back to its start has its input already.
        let is_first = self.record.is_none();
        if is_first {
            let _ = std::fs::remove_file(&copy);
        }
        // An earlier job whose record was removed may have left half a copy of the program.
        self.discard_all();
        match kind_of(stdin()).filter(|_| is_first && launch.stdin != StdinTarget::None) {
            Some(FileType::Fifo | FileType::Socket) => return Err(CheckpointError::PipedInput),
            Some(FileType::RegularFile) => {
                let mut file =
                    File::options().write(true).create_new(true).mode(0o600).open(copy).map_err(failed)?;
                std::io::copy(&mut std::io::stdin(), &mut file)
                    .and_then(|_| file.sync_all())
                    .map_err(failed)?;
            }
            _ => {}
        }
        if is_first {
            logs::release(&Claim::job(&self.path));
        }
        if self.abandoned.is_some() {
            crate::messages::say(&format!(
                "ssirun: the job of {} was not saved in its last run, so it starts afresh",
                self.path.display()
            ));
        }
        self.protect(launch)?;
        let record = JobRecord {
            command: command_of(launch),
            protection: self.protection(),
            owner: Some(self.next_owner()),
            ..JobRecord::default()
        };
        // A claim holds only once the record exists.
        self.store(&record).map(|()| self.claim_logs()).map_err(|error| failed(error.source))
    }

    /// Keeps later batch jobs from emptying the output files of this one. Once it has finished, that lasts only until
    /// one of them starts afresh or succeeds.
    pub(crate) fn claim_logs(&self) {
        logs::claim(&Claim::job(&self.path));
        if self.interval.is_some() {
            logs::lead_to(self.queue_logs(), &self.path);
        }
    }

    /// Makes each node of the plan a container. Those of a saved job are dealt out to the plan's `nodes`.
    pub(crate) fn contain(&self, plan: &mut LaunchPlan, nodes: &mut Vec<NodeId>) {
        let mut names: Vec<String> = plan.nodes.iter().map(|node| node.name.clone()).collect();
        if let Some(SavedJob { job, placement, names: saved_names, .. }) = self.saved() {
            let count = |placement: &[u32], nodes: usize| {
                let mut ranks = vec![0; nodes];
                placement.iter().for_each(|node| ranks[*node as usize] += 1);
                ranks
            };
            let chosen = assign(&count(placement, saved_names.len()), &count(&plan.placement, nodes.len()));
            plan.nodes = chosen
                .iter()
                .map(|node| PlanNode {
                    name: names[*node].clone(),
                    cpus: plan.nodes[*node].cpus.clone(),
                    ..PlanNode::default()
                })
                .collect();
            *nodes = chosen.iter().map(|node| nodes[*node]).collect();
            (plan.job, plan.placement, names) = (*job, placement.clone(), saved_names.clone());
        }
        let member = |(name, node): (String, &NodeId)| Member {
            name,
            node_address: self.addresses.get(node).map(ToString::to_string).unwrap_or_default(),
        };
        plan.container = Some(ContainerPlan {
            network: Network {
                first_id: random() as u32,
                members: names.into_iter().zip(&*nodes).map(member).collect(),
            },
            directory: self.path.as_os_str().as_bytes().into(),
            agent_env: Vec::new(),
            has_input: self.path.join(INPUT).exists(),
            is_resumed: self.saved().is_some(),
            undo: self.protection().map(|own| UndoPlan {
                run: self.run_id.0,
                anchor: own.anchor,
                kept: own.kept,
            }),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::assign;

    #[test]
    fn the_largest_containers_get_the_most_slots_and_may_share_a_node() {
        assert_eq!(assign(&[1, 4, 2], &[2, 1, 4]), [1, 2, 0]);
        assert_eq!(assign(&[2, 2, 2], &[4, 2]), [0, 0, 1]);
        assert_eq!(assign(&[3], &[1, 1, 1]), [0]);
    }
}
