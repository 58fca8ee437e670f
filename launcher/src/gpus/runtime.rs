//! How the vendors' runtimes are told which GPUs to use. Pure.
//!
//! A runtime numbers those GPUs of its vendor that the process can open. CUDA selects among them with [`CUDA`], and ROCm
//! with [`ROCR`]. HIP then selects among what ROCm has left, with [`HIP`] or else with [`CUDA`]. So on AMD, the same
//! numbers in two variables select the wrong GPUs, or none.

use super::{IDS_VARIABLE, items, value_in};
use std::fmt;

pub const CUDA: &str = "CUDA_VISIBLE_DEVICES";
pub const ROCR: &str = "ROCR_VISIBLE_DEVICES";
pub const HIP: &str = "HIP_VISIBLE_DEVICES";
/// All variables that [`variables`] may use to select GPUs.
pub const SELECTORS: [&str; 3] = [CUDA, ROCR, HIP];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vendor {
    Nvidia,
    Amd,
    Unknown,
}

impl Vendor {
    fn name(self) -> &'static str {
        match self {
            Vendor::Nvidia => "nvidia",
            Vendor::Amd => "amd",
            Vendor::Unknown => "unknown",
        }
    }

    /// The variables that select this vendor's GPUs.
    pub fn selectors(self) -> &'static [&'static str] {
        match self {
            Vendor::Nvidia => &[CUDA],
            Vendor::Amd => &[ROCR],
            Vendor::Unknown => &[CUDA, ROCR],
        }
    }
}

/// A GPU as its runtime numbers it, written like `amd:1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuntimeId {
    pub vendor: Vendor,
    pub ordinal: usize,
}

impl fmt::Display for RuntimeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.vendor.name(), self.ordinal)
    }
}

/// The GPUs that the environment `pairs` lists in [`IDS_VARIABLE`].
pub fn ids_in(pairs: &[String]) -> Vec<RuntimeId> {
    let parse = |item: &str| {
        let (name, ordinal) = item.split_once(':')?;
        let vendor = [Vendor::Nvidia, Vendor::Amd, Vendor::Unknown]
            .into_iter()
            .find(|vendor| vendor.name() == name)?;
        Some(RuntimeId { vendor, ordinal: ordinal.parse().ok()? })
    };
    items(value_in(pairs, IDS_VARIABLE).unwrap_or_default()).into_iter().filter_map(parse).collect()
}

/// The `NAME=VALUE` pairs that show these GPUs to their runtimes.
pub fn variables(ids: &[RuntimeId]) -> Vec<String> {
    let mut pairs = Vec::new();
    for name in [CUDA, ROCR] {
        let list =
            super::join(ids.iter().filter(|id| id.vendor.selectors().contains(&name)).map(|id| id.ordinal));
        pairs.extend((!list.is_empty()).then(|| format!("{name}={list}")));
    }
    if value_in(&pairs, CUDA).is_some() {
        pairs.push("CUDA_DEVICE_ORDER=PCI_BUS_ID".into());
        let of_amd = ids.iter().filter(|id| id.vendor == Vendor::Amd).count();
        pairs.extend((of_amd > 0).then(|| format!("{HIP}={}", super::join(0..of_amd))));
    }
    pairs
}
