//! Which GPU of this node each of the queue's indices stands for.
//!
//! GPUs come and go while jobs run: a driver creates its device files late, or the operator changes the list. A GPU
//! keeps its index for as long as a job has it, so that the queue never gives it to a second one.

use crate::allocation::GPUS_PROPERTY;
use launcher::gpus::machine::{IndexedGpus, Machine, Selection};
use launcher::gpus::{DEVICES_VARIABLE, INDICES_VARIABLE, value_in};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// The interval between attempts to enter this node's GPUs into the cluster table.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct GpuTable {
    /// `None` if the node leaves GPUs alone.
    selection: Option<Selection>,
    fingerprint: BTreeSet<PathBuf>,
    pub machine: Machine,
    indexed: IndexedGpus,
    /// The number of indices that the queue may use.
    pub count: watch::Sender<usize>,
}

/// The GPUs that a job's variables name.
pub fn named_in(pairs: &[String]) -> IndexedGpus {
    let [indices, paths] =
        [INDICES_VARIABLE, DEVICES_VARIABLE].map(|name| value_in(pairs, name).unwrap_or_default().split(','));
    indices.zip(paths).filter_map(|(index, path)| Some((index.parse().ok()?, path.into()))).collect()
}

/// Numbers the `offered` GPUs from 0 without a gap, around those that jobs have.
fn arrange(offered: &[PathBuf], held: &IndexedGpus) -> IndexedGpus {
    let mut free = offered.iter().filter(|path| held.values().all(|other| other != *path));
    (0..).map_while(|index| Some((index, held.get(&index).or_else(|| free.next())?.clone()))).collect()
}

impl GpuTable {
    pub fn new(selection: Option<Selection>) -> GpuTable {
        let (fingerprint, machine, indexed) = Default::default();
        GpuTable { selection, fingerprint, machine, indexed, count: watch::Sender::new(0) }
    }

    /// Looks at the machine again. `held` returns the GPUs that jobs have. True if anything has changed.
    pub fn refresh(&mut self, held: impl FnOnce() -> IndexedGpus) -> bool {
        let (Some(selection), root) = (&self.selection, Path::new("/")) else { return false };
        let (fingerprint, mut has_changed) = (selection.fingerprint(root), false);
        if fingerprint != self.fingerprint {
            let machine = Machine::scan(root, selection);
            for problem in machine.problems.iter().filter(|problem| !self.machine.problems.contains(problem))
            {
                tracing::warn!("{problem}");
            }
            has_changed = machine != self.machine;
            (self.fingerprint, self.machine) = (fingerprint, machine);
        }
        if has_changed || !self.indexed.values().eq(&self.machine.offered) {
            let indexed = arrange(&self.machine.offered, &held());
            has_changed |= indexed != self.indexed;
            self.count.send_replace(indexed.len());
            self.indexed = indexed;
        }
        has_changed
    }

    /// The GPUs for a new job.
    pub fn at(&self, indices: &[u32]) -> io::Result<IndexedGpus> {
        let gpu = |index: &u32| match self.indexed.get(index) {
            Some(path) if self.machine.offered.contains(path) => Ok((*index, path.clone())),
            _ => Err(io::Error::other(format!("it has no GPU {index}"))),
        };
        indices.iter().map(gpu).collect()
    }

    /// Writes the node's GPUs beside the admin socket, for `ssi-init` and for the job agents.
    pub fn publish(&self, run_dir: &Path) {
        let numbers: String =
            self.machine.denied(&IndexedGpus::new()).iter().map(|number| format!("{number}\n")).collect();
        let pairs = self.machine.variables(&self.indexed, false).join("\n");
        for (name, text) in [(pm::batch_job::GPU_NUMBERS_FILE, numbers), (launcher::gpus::FILE, pairs)] {
            if let Err(error) = replace_or_remove(&run_dir.join(name), &text) {
                tracing::warn!("cannot write the list of GPUs: {error}");
            }
        }
    }
}

fn replace_or_remove(path: &Path, text: &str) -> io::Result<()> {
    if text.is_empty() {
        return if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
    }
    let new = path.with_extension("new");
    std::fs::write(&new, text)?;
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o644))?;
    std::fs::rename(new, path)
}

/// Keeps the number of this node's GPUs in its row of the cluster table.
pub async fn announce(membership: membership::Handle, mut count: watch::Receiver<usize>) {
    let (mut views, node) = (membership.watch(), membership.local().node_id());
    loop {
        let wanted = Some(*count.borrow_and_update())
            .filter(|count| *count > 0)
            .map_or_else(String::new, |count| count.to_string());
        let is_wrong = views.borrow_and_update().node(node).is_some_and(|row| {
            row.info.iter().find(|own| own.key == GPUS_PROPERTY).map_or("", |own| &own.value) != wanted
        });
        if is_wrong {
            if let Err(error) = membership.set_info(node, GPUS_PROPERTY, &wanted).await {
                tracing::debug!("cannot enter this node's GPUs into the cluster table: {error}");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        tokio::select! {
            Ok(()) = views.changed() => {}
            Ok(()) = count.changed() => {}
            else => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_that_a_job_has_gets_no_other_index() {
        let order = |offered: &str, index, held: &str| {
            let offered = Vec::from_iter(offered.split(' ').map(PathBuf::from));
            let indexed = arrange(&offered, &[(index, held.into())].into());
            indexed.values().map(|path| path.display().to_string()).collect::<String>()
        };
        assert_eq!(order("a b c", 0, "b"), "bac");
        assert_eq!(order("b c", 0, "a"), "abc");
        assert_eq!(order("b c", 2, "c"), "b");
    }
}
