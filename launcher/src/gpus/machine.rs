//! Finds a machine's GPUs in the files of their drivers, and says what a job that has some of them may see.

use super::runtime::{self, RuntimeId, Vendor};
use super::{DEVICES_VARIABLE, IDS_VARIABLE, INDICES_VARIABLE, join};
use pm::cgroup::DeviceNumber;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

const NVIDIA_GPUS: &str = "proc/driver/nvidia/gpus";
const NVIDIA_MAJOR: u32 = 195;
/// NVIDIA's driver numbers its GPUs below this. Its control devices have higher minors.
const NVIDIA_GPUS_MAX: u32 = 32;
/// ROCm's topology has a node for each processor, GPU, or partition of a GPU.
const AMD_NODES: &str = "sys/class/kfd/kfd/topology/nodes";
const AMD_DRIVER: &str = "sys/bus/pci/drivers/amdgpu";
const DRM_CLASS: &str = "sys/class/drm";
const DRM_MAJOR: u32 = 226;

/// Device files of GPUs, by their indices in the queue.
pub type IndexedGpus = BTreeMap<u32, PathBuf>;

/// Which of a machine's GPUs are offered to jobs.
#[derive(Clone, Debug)]
pub enum Selection {
    /// All of NVIDIA and AMD.
    All,
    Listed(Vec<PathBuf>),
}

#[derive(Clone, Debug, PartialEq)]
struct Device {
    path: PathBuf,
    number: DeviceNumber,
    vendor: Vendor,
    /// The name of the PCI or platform device, which all device files of one GPU share.
    hardware: Option<OsString>,
}

/// The GPUs of a machine. The default has none, and denies nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Machine {
    /// Each vendor's are in the order of its runtime.
    gpus: Vec<Device>,
    /// Further devices that lead to a GPU, or may do so later.
    others: Vec<Device>,
    /// The device files of the GPUs that jobs can get.
    pub offered: Vec<PathBuf>,
    /// A message for each selected GPU that they cannot get.
    pub problems: Vec<String>,
}

/// The number of a character device.
pub fn number_of(path: &Path) -> io::Result<DeviceNumber> {
    let file = path.metadata()?;
    if !file.file_type().is_char_device() {
        return Err(io::Error::other("not a character device"));
    }
    Ok(DeviceNumber { major: rustix::fs::major(file.rdev()), minor: rustix::fs::minor(file.rdev()) })
}

fn entries(directory: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Splits a file name such as `renderD128`.
fn stem_and_number(path: &Path) -> Option<(&str, u32)> {
    let name = path.file_name()?.to_str()?;
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    Some((stem, name[stem.len()..].parse().ok()?))
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

impl Device {
    fn nvidia(root: &Path, minor: u32, hardware: Option<OsString>) -> Device {
        let path = root.join(format!("dev/nvidia{minor}"));
        let number = number_of(&path).unwrap_or(DeviceNumber { major: NVIDIA_MAJOR, minor });
        Device { path, number, vendor: Vendor::Nvidia, hardware }
    }

    fn drm(root: &Path, (stem, minor): (&str, u32), vendor: Vendor) -> Device {
        let path = root.join(format!("dev/dri/{stem}{minor}"));
        let number = number_of(&path).unwrap_or(DeviceNumber { major: DRM_MAJOR, minor });
        let link = root.join(format!("{DRM_CLASS}/{stem}{minor}/device")).read_link().unwrap_or_default();
        Device { path, number, vendor, hardware: link.file_name().map(Into::into) }
    }

    fn is_same_gpu(&self, other: &Device) -> bool {
        self.number == other.number || self.hardware.is_some() && self.hardware == other.hardware
    }
}

/// In the order of their PCI addresses.
fn nvidia_gpus(root: &Path) -> Vec<Device> {
    let gpu = |directory: PathBuf| {
        let text = fs::read_to_string(directory.join("information")).ok()?;
        let minor = field(&text, "Device Minor:")?.parse().ok()?;
        (field(&text, "GPU Excluded:") != Some("Yes"))
            .then(|| Device::nvidia(root, minor, directory.file_name().map(Into::into)))
    };
    entries(&root.join(NVIDIA_GPUS)).into_iter().filter_map(gpu).collect()
}

/// In the order of ROCm's topology. If that has none, the graphics driver's, in the order of their PCI addresses.
fn amd_gpus(root: &Path) -> Vec<Device> {
    let in_topology = |node: PathBuf| {
        let text = fs::read_to_string(node.join("properties")).ok()?;
        let minor: u32 = field(&text, "drm_render_minor ")?.parse().ok().filter(|minor| *minor > 0)?;
        Some((stem_and_number(&node)?.1, minor))
    };
    let nodes: BTreeMap<u32, u32> =
        entries(&root.join(AMD_NODES)).into_iter().filter_map(in_topology).collect();
    let mut minors = Vec::from_iter(nodes.into_values());
    if minors.is_empty() {
        let files = entries(&root.join(AMD_DRIVER)).into_iter().flat_map(|gpu| entries(&gpu.join("drm")));
        minors.extend(
            files.filter_map(|file| Some(stem_and_number(&file).filter(|name| name.0 == "renderD")?.1)),
        );
    }
    minors.into_iter().map(|minor| Device::drm(root, ("renderD", minor), Vendor::Amd)).collect()
}

/// The devices that differ from `gpu` only in the number of their name and in their minor, whatever their driver.
fn siblings(gpu: &Device) -> Vec<Device> {
    let sibling = |path: PathBuf| {
        (stem_and_number(&path)?.0 == stem_and_number(&gpu.path)?.0).then_some(())?;
        let number = number_of(&path).ok().filter(|number| number.major == gpu.number.major)?;
        Some(Device { path, number, vendor: gpu.vendor, hardware: None })
    };
    gpu.path.parent().into_iter().flat_map(entries).filter_map(sibling).collect()
}

/// The vendor of the machine's GPUs, if it has those of exactly one.
pub(crate) fn sole_vendor(root: &Path) -> Vendor {
    match (entries(&root.join(NVIDIA_GPUS)).is_empty(), amd_gpus(root).is_empty()) {
        (false, true) => Vendor::Nvidia,
        (true, false) => Vendor::Amd,
        _ => Vendor::Unknown,
    }
}

impl Selection {
    /// A value that changes when a GPU or a device file comes or goes. Unlike [`Machine::scan`], this wakes no GPU.
    pub fn fingerprint(&self, root: &Path) -> BTreeSet<PathBuf> {
        let mut directories =
            BTreeSet::from(["dev", "dev/dri", NVIDIA_GPUS, AMD_NODES].map(|name| root.join(name)));
        if let Selection::Listed(paths) = self {
            directories.extend(paths.iter().filter_map(|path| path.parent()).map(PathBuf::from));
        }
        directories.iter().flat_map(|directory| entries(directory)).collect()
    }
}

impl Machine {
    /// Finds the GPUs of the machine whose root directory is `root`.
    pub fn scan(root: &Path, selection: &Selection) -> Machine {
        let drm = |entry: PathBuf| {
            let name = stem_and_number(&entry).filter(|(stem, _)| ["card", "renderD"].contains(stem))?;
            Some(Device::drm(root, name, Vendor::Unknown))
        };
        // A job can load NVIDIA's driver and create its device files, through nvidia-modprobe.
        let possible = (0..NVIDIA_GPUS_MAX).map(|minor| Device::nvidia(root, minor, None));
        let mut machine = Machine {
            gpus: [nvidia_gpus(root), amd_gpus(root)].concat(),
            others: entries(&root.join(DRM_CLASS)).into_iter().filter_map(drm).chain(possible).collect(),
            ..Machine::default()
        };
        let paths = match selection {
            Selection::All => machine.gpus.iter().map(|gpu| gpu.path.clone()).collect(),
            Selection::Listed(paths) => paths.clone(),
        };
        for path in paths {
            match machine.add(&path) {
                Ok(()) => machine.offered.push(path),
                Err(error) => {
                    machine.problems.push(format!("the GPU {} is left out: {error}", path.display()))
                }
            }
        }
        machine
    }

    fn add(&mut self, path: &Path) -> io::Result<()> {
        let unknown =
            Device { path: path.into(), number: number_of(path)?, vendor: Vendor::Unknown, hardware: None };
        match self.position(path) {
            Some(known) if self.offered.iter().any(|other| self.position(other) == Some(known)) => {
                return Err(io::Error::other("it is listed under another name too"));
            }
            Some(_) => {}
            None => {
                let gpu = self.device(path).cloned().unwrap_or(unknown);
                self.others.extend(siblings(&gpu));
                self.gpus.push(gpu);
            }
        }
        Ok(())
    }

    fn devices(&self) -> impl Iterator<Item = &Device> {
        self.gpus.iter().chain(&self.others)
    }

    fn device(&self, path: &Path) -> Option<&Device> {
        let number = number_of(path).ok();
        self.devices().find(|device| device.path == path || Some(device.number) == number)
    }

    /// The position in `gpus` of the GPU that a device file leads to.
    fn position(&self, path: &Path) -> Option<usize> {
        let device = self.device(path)?;
        self.gpus.iter().position(|gpu| gpu.is_same_gpu(device))
    }

    /// The devices of all GPUs but a job's `own`.
    pub fn denied(&self, own: &IndexedGpus) -> Vec<DeviceNumber> {
        let own: Vec<&Device> = own.values().filter_map(|path| self.device(path)).collect();
        let allowed: Vec<DeviceNumber> = self
            .devices()
            .filter(|device| own.iter().any(|gpu| gpu.is_same_gpu(device)))
            .map(|device| device.number)
            .collect();
        let mut denied: Vec<DeviceNumber> =
            self.devices().map(|device| device.number).filter(|number| !allowed.contains(number)).collect();
        denied.sort_by_key(|number| (number.major, number.minor));
        denied.dedup();
        denied
    }

    /// The `NAME=VALUE` pairs for a program that has the GPUs `own`; none on a machine without GPUs.
    pub fn variables(&self, own: &IndexedGpus, are_others_denied: bool) -> Vec<String> {
        if self.gpus.is_empty() {
            return Vec::new();
        }
        let own: BTreeMap<usize, (&u32, &PathBuf)> =
            own.iter().filter_map(|gpu| Some((self.position(gpu.1)?, gpu))).collect();
        let id = |position: &usize| {
            let vendor = self.gpus[*position].vendor;
            let counts = |other: &usize| {
                self.gpus[*other].vendor == vendor && (!are_others_denied || own.contains_key(other))
            };
            RuntimeId { vendor, ordinal: (0..*position).filter(counts).count() }
        };
        let ids: Vec<RuntimeId> = own.keys().map(id).collect();
        let mut pairs = runtime::variables(&ids);
        if ids.is_empty() {
            let names: BTreeSet<_> = self.gpus.iter().flat_map(|gpu| gpu.vendor.selectors()).collect();
            pairs.extend(names.into_iter().map(|name| format!("{name}=")));
        }
        pairs.extend([
            format!("{INDICES_VARIABLE}={}", join(own.values().map(|(index, _)| index))),
            format!("{DEVICES_VARIABLE}={}", join(own.values().map(|(_, path)| path.display()))),
            format!("{IDS_VARIABLE}={}", join(&ids)),
        ]);
        pairs
    }
}
