//! The `[rdma]` table of `node.toml`.

use crate::error::Error;
use fabric::RdmaSettings;
use serde::{Deserialize, Serialize};

/// RDMA ports, partition and quality of service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RdmaConfig {
    /// `DEVICE` or `DEVICE:PORT` for `address` and then for each of `rails`. Default: found from the addresses.
    pub devices: Vec<String>,
    /// InfiniBand partition key. Default: that of the IPoIB interface, or else the port's first full membership.
    pub pkey: Option<u16>,
    /// Service level, 0 to 15. Default 0.
    pub service_level: u8,
    /// Traffic class; on RoCEv2, DSCP times 4 plus the ECN bits, where 0 takes the port's class. Default 0.
    pub traffic_class: u8,
}

impl RdmaConfig {
    pub(super) fn is_default(&self) -> bool {
        *self == RdmaConfig::default()
    }

    /// Validates the values for a node with this many addresses.
    pub(super) fn check(&self, addresses: usize) -> Result<(), Error> {
        let invalid = |what: String| Err(Error::Config(format!("rdma.{what}")));
        if let Some(error) = self.devices.iter().find_map(|text| text.parse::<fabric::DevicePort>().err()) {
            return invalid(format!("devices: {error}"));
        }
        if self.devices.len() > addresses {
            return invalid("devices: each port needs an address of its own; add one to `rails`".into());
        }
        if matches!(self.pkey, Some(0 | 0x8000)) {
            return invalid("pkey: partition 0 is invalid; the default partition is 0xffff".into());
        }
        if self.service_level > 15 {
            return invalid(format!("service_level = {}: it must be 0 to 15", self.service_level));
        }
        Ok(())
    }

    /// The settings for an endpoint, from a checked table.
    pub fn settings(&self) -> RdmaSettings {
        let mut settings = RdmaSettings::default();
        settings.devices = self.devices.iter().filter_map(|text| text.parse().ok()).collect();
        settings.pkey = self.pkey;
        settings.service_level = self.service_level;
        settings.traffic_class = self.traffic_class;
        settings
    }
}
