//! A node's GPUs, and the variables that show some of them to a program.

use launcher::gpus::{DEVICES_VARIABLE, INDICES_VARIABLE, RUNTIME_VARIABLES};
use pm::cgroup::DeviceNumber;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// One GPU of this node. Its index is its position in the node's list.
#[derive(Clone, Debug)]
pub struct Gpu {
    path: PathBuf,
    pub(crate) number: DeviceNumber,
}

impl Gpu {
    /// The GPU with this device file.
    ///
    /// # Errors
    /// The file is missing, or is not a character device.
    pub fn at(path: &Path) -> io::Result<Gpu> {
        let file = path.metadata()?;
        if !file.file_type().is_char_device() {
            return Err(io::Error::other("not a character device"));
        }
        let number =
            DeviceNumber { major: rustix::fs::major(file.rdev()), minor: rustix::fs::minor(file.rdev()) };
        Ok(Gpu { path: path.into(), number })
    }
}

/// The `NAME=VALUE` pairs for a program that has the GPUs with these indices; none on a node without GPUs. CUDA and ROCm
/// number only the devices that they can open, so the numbers start at 0 if the others are denied.
pub(crate) fn variables(all: &[Gpu], indices: &[u32], are_others_denied: bool) -> Vec<String> {
    if all.is_empty() {
        return Vec::new();
    }
    let list = |item: &dyn Fn((u32, u32)) -> String| {
        (0..).zip(indices.iter().copied()).map(item).collect::<Vec<_>>().join(",")
    };
    let visible = list(&|(place, index)| if are_others_denied { place } else { index }.to_string());
    let mut pairs = Vec::from(RUNTIME_VARIABLES.map(|name| format!("{name}={visible}")));
    pairs.push(format!("{INDICES_VARIABLE}={}", list(&|(_, index)| index.to_string())));
    pairs.push(format!(
        "{DEVICES_VARIABLE}={}",
        list(&|(_, index)| all[index as usize].path.display().to_string())
    ));
    pairs.push("CUDA_DEVICE_ORDER=PCI_BUS_ID".into());
    pairs
}

/// Writes the node's GPUs beside the admin socket, for `ssi-init` and for the job agents.
pub(crate) fn publish(all: &[Gpu], run_dir: &Path) -> io::Result<()> {
    let numbers: String = all.iter().map(|gpu| format!("{}\n", gpu.number)).collect();
    let pairs = variables(all, &Vec::from_iter(0..all.len() as u32), false).join("\n");
    for (name, text) in [(pm::batch_job::GPU_NUMBERS_FILE, numbers), (launcher::gpus::FILE, pairs)] {
        let (path, new) = (run_dir.join(name), run_dir.join(format!("{name}.new")));
        if !text.is_empty() {
            std::fs::write(&new, text)?;
            std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o644))?;
            std::fs::rename(new, path)?;
        } else if path.exists() {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}
