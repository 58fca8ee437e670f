//! The key `gpus` of `node.toml`, and the search for a machine's GPUs.

use crate::error::Error;
use batch::Gpu;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const AUTO: &str = "auto";
const GPUS_MAX: usize = 256;
/// AMD's PCI vendor id, as sysfs writes it.
const AMD: &str = "0x1002";

/// Which GPUs a node gives to the batch queue.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[serde(untagged, expecting = "expected \"auto\", or a list of device files such as [\"/dev/nvidia0\"]")]
pub enum GpuConfig {
    /// The word `auto`: all of NVIDIA and AMD.
    Word(String),
    /// One device file for each GPU.
    Devices(Vec<PathBuf>),
}

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// The device files of the GPUs of the machine whose root is `root`, each vendor's in the order of their PCI addresses.
fn find_all(root: &Path) -> Vec<PathBuf> {
    let nvidia = |gpu: PathBuf| {
        let information = fs::read_to_string(gpu.join("information")).ok()?;
        let minor = information.lines().find_map(|line| line.strip_prefix("Device Minor:"))?;
        Some(root.join(format!("dev/nvidia{}", minor.trim())))
    };
    let amd = |device: PathBuf| {
        fs::read_to_string(device.join("vendor")).ok().filter(|vendor| vendor.trim() == AMD)?;
        let mut names = sorted_entries(&device.join("drm"))
            .into_iter()
            .filter_map(|path| path.file_name().map(PathBuf::from));
        Some(root.join("dev/dri").join(names.find(|name| name.to_string_lossy().starts_with("renderD"))?))
    };
    let of_nvidia = sorted_entries(&root.join("proc/driver/nvidia/gpus")).into_iter().filter_map(nvidia);
    of_nvidia
        .chain(sorted_entries(&root.join("sys/bus/pci/drivers/amdgpu")).into_iter().filter_map(amd))
        .collect()
}

impl GpuConfig {
    pub(super) fn check(&self) -> Result<(), Error> {
        let is_plain = |path: &&PathBuf| {
            path.is_absolute() && path.to_str().is_some_and(|text| !text.contains([',', '\n']))
        };
        let is_valid = match self {
            GpuConfig::Word(word) => word == AUTO,
            GpuConfig::Devices(paths) => {
                paths.len() <= GPUS_MAX
                    && paths.iter().filter(is_plain).collect::<BTreeSet<_>>().len() == paths.len()
            }
        };
        let wanted = format!(
            "gpus: \"auto\", or at most {GPUS_MAX} different absolute paths without a comma, are needed"
        );
        if is_valid { Ok(()) } else { Err(Error::Config(wanted)) }
    }

    /// The GPUs that can be used, and a message for each that cannot.
    pub fn find(&self) -> (Vec<Gpu>, Vec<String>) {
        let paths = match self {
            GpuConfig::Word(_) => find_all(Path::new("/")),
            GpuConfig::Devices(paths) => paths.clone(),
        };
        let (mut gpus, mut problems) = (Vec::new(), Vec::new());
        for path in paths {
            match Gpu::at(&path) {
                Ok(gpu) => gpus.push(gpu),
                Err(error) => problems.push(format!("the GPU {} is left out: {error}", path.display())),
            }
        }
        (gpus, problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_of_both_vendors_are_found_in_bus_order() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("proc/driver/nvidia/gpus/0000:af:00.0/information", "Model: \t A\nDevice Minor: \t 0\n"),
            ("proc/driver/nvidia/gpus/0000:3b:00.0/information", "Model: \t A\nDevice Minor: \t 1\n"),
            ("sys/bus/pci/drivers/amdgpu/0000:03:00.0/vendor", "0x1002\n"),
            ("sys/bus/pci/drivers/amdgpu/0000:03:00.0/drm/card1/dev", ""),
            ("sys/bus/pci/drivers/amdgpu/0000:03:00.0/drm/renderD129/dev", ""),
            ("sys/bus/pci/drivers/amdgpu/bind", ""),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let wanted = ["dev/nvidia1", "dev/nvidia0", "dev/dri/renderD129"].map(|path| root.path().join(path));
        assert_eq!(find_all(root.path()), wanted);
    }

    #[test]
    fn a_list_names_different_character_devices() {
        let list = |paths: &[&str]| GpuConfig::Devices(paths.iter().map(PathBuf::from).collect());
        for bad in [GpuConfig::Word("all".into()), list(&["nvidia0"]), list(&["/a", "/a"]), list(&["/a,b"])] {
            assert!(bad.check().is_err(), "{bad:?}");
        }
        let (gpus, problems) = list(&["/dev/null", "/", "/no/such"]).find();
        assert_eq!((gpus.len(), problems.len()), (1, 2));
    }
}
