//! The key `gpus` of `node.toml`.

use crate::error::Error;
use batch::Gpu;
use launcher::gpus::machine::{Machine, Selection};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const AUTO: &str = "auto";
const GPUS_MAX: usize = 256;

/// Which GPUs a node gives to the batch queue.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[serde(untagged, expecting = "expected \"auto\", or a list of device files such as [\"/dev/nvidia0\"]")]
pub enum GpuConfig {
    /// The word `auto`: all of NVIDIA and AMD.
    Word(String),
    /// One device file for each GPU.
    Devices(Vec<PathBuf>),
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
        let machine = Machine::scan(Path::new("/"), &self.selection());
        (machine.offered.iter().filter_map(|path| Gpu::at(path).ok()).collect(), machine.problems)
    }

    pub(crate) fn selection(&self) -> Selection {
        match self {
            GpuConfig::Word(_) => Selection::All,
            GpuConfig::Devices(paths) => Selection::Listed(paths.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
