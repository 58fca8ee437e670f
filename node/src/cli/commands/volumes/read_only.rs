//! Finds the volumes whose filesystems have turned read-only. Only the kernel of the mounting node knows that.

use super::tasks;
use crate::client::view;
use admin::SocketPaths;
use base::NodeId;
use pm::client::TaskEventKind;
use pm::wire::{STDIN, StdioMode, TaskSpec};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use volume::catalog::VolumeStatus;

const TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND: [&str; 5] = ["findmnt", "--json", "--list", "--types=ext4,xfs", "--output=TARGET,FS-OPTIONS"];

/// The mount tables of the nodes that have answered, by their names.
pub struct MountTables(HashMap<String, serde_json::Value>);

impl MountTables {
    /// Asks the nodes that have one of `volumes`.
    pub fn fetch(sockets: &SocketPaths, volumes: &[VolumeStatus]) -> MountTables {
        let holders: Vec<&String> = volumes.iter().filter_map(|volume| volume.node.as_ref()).collect();
        let outputs = if holders.is_empty() { None } else { run_on(sockets, &holders) };
        let parse = |(node, output): (String, Vec<u8>)| Some((node, serde_json::from_slice(&output).ok()?));
        MountTables(outputs.into_iter().flatten().filter_map(parse).collect())
    }

    /// `None` if the volume is not mounted, or its node has not answered.
    pub fn is_read_only(&self, volume: &VolumeStatus) -> Option<bool> {
        let mounts = self.0.get(volume.node.as_ref()?)?["filesystems"].as_array()?;
        let path = volume.label.path.as_deref()?;
        let options = mounts.iter().rfind(|mount| mount["target"] == path)?["fs-options"].as_str()?;
        // Newer kernels leave `rw` in place after an error, and add a word.
        Some(options.split(',').any(|option| matches!(option, "ro" | "emergency_ro" | "shutdown")))
    }
}

/// What [`COMMAND`] has printed on each of these nodes within the timeout.
fn run_on(sockets: &SocketPaths, names: &[&String]) -> Option<Vec<(String, Vec<u8>)>> {
    let spec = TaskSpec {
        argv: COMMAND.iter().map(|word| word.as_bytes().to_vec().into()).collect(),
        cwd: b"/".into(),
        stdio: StdioMode::Merged.into(),
        on_null: 1 << STDIN,
        ..TaskSpec::default()
    };
    let (mut client, mut outputs) = (tasks(sockets).ok()?, HashMap::new());
    for node in view(sockets).ok()?.0.nodes.into_iter().filter(|node| names.contains(&&node.name)) {
        outputs.insert(client.spawn(NodeId(node.id), spec.clone()).ok()?, (node.name, Vec::new()));
    }
    let (start, mut running) = (Instant::now(), outputs.len());
    while let Some(left) = TIMEOUT.checked_sub(start.elapsed()).filter(|_| running > 0) {
        for event in client.wait(&mut [], Some(left)).ok()? {
            match event.news {
                TaskEventKind::Output { data, .. } => outputs.get_mut(&event.index)?.1.extend(data),
                TaskEventKind::Changed(change) if !change.ended => {}
                TaskEventKind::Changed(_) | TaskEventKind::Failed(_) | TaskEventKind::Lost(_) => {
                    client.forget(event.index);
                    running = running.saturating_sub(1);
                }
                _ => {}
            }
        }
    }
    client.flush(TIMEOUT.saturating_sub(start.elapsed()));
    Some(outputs.into_values().collect())
}
