//! Fencing configuration: the `[[fence]]` tables of `node.toml`, and the watchdog device.
//!
//! Invariant: a configuration that passes validation is a valid plan for [`membership::fencing::Fencer`].

use crate::error::Error;
use membership::fencing::device::{ANY, check_levels};
use membership::fencing::{Action, Device, FencePlan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The allowed watchdog timeouts, seconds.
const WATCHDOG_SECONDS: std::ops::RangeInclusive<u64> = 2..=600;

/// The allowed grace periods without a lease, seconds.
const GAP_SECONDS: std::ops::RangeInclusive<u64> = 1..=600;

/// What fencing does to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FenceAction {
    /// Power it off; an operator must power it on again.
    Off,
    /// Power-cycle it, so that it returns by itself.
    #[default]
    Reboot,
}

/// A `[[fence]]` table: one fence device for one node.
#[derive(Clone, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct FenceDeviceConfig {
    /// The node's name, or `"*"` for all nodes without a table of their own.
    pub node: String,
    /// Levels are tried from the lowest on. All devices of one level must succeed. Default 1.
    #[serde(default = "default_level")]
    pub level: u32,
    /// The agent: a path, or a name in PATH (`"fence_ipmilan"`).
    pub agent: PathBuf,
    /// `"reboot"`, or `"off"`, after which an operator must power the node on. Default `"reboot"`.
    #[serde(default)]
    pub action: FenceAction,
    /// Whether the node runs the agent with `on` for itself at `ssi node start`, as fence_scsi and fence_mpath need. The table
    /// must then be in that node's file too, with `action = "off"`. Default false.
    #[serde(default)]
    pub unfence: bool,
    /// Seconds after which the agent is killed, which is a failure. Default 60.
    #[serde(default = "default_timeout")]
    pub timeout_s: u64,
    /// Retries before this device's level fails. Default 1.
    #[serde(default = "default_retries")]
    pub retries: u32,
    /// The agent's parameters: `ip`, `username`, `password_script`, `plug`... Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
}

/// The watchdog device: the table `[watchdog]`.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct WatchdogConfig {
    /// The device's path, such as `"/dev/watchdog"`.
    pub device: PathBuf,
    /// Seconds without a keepalive after which it resets the machine, 2 to 600. Default 10.
    #[serde(default = "default_watchdog")]
    pub timeout_s: u64,
    /// Grace period without a lease, 1 to 600 seconds; long enough for a daemon to restart. After it the node kills all processes
    /// of its node view, and is reset if that fails. Other nodes declare it FENCED after gap plus timeout, with a margin of 25%
    /// and one second. Keep it above the cluster's failure timeout. Default 20.
    #[serde(default = "default_gap")]
    pub gap_s: u64,
    /// Lets other nodes rely on the reset although the driver does not confirm its timeout or that it outlives the
    /// supervisor. Default false.
    #[serde(default)]
    pub assume_reliable: bool,
}

impl WatchdogConfig {
    /// A configuration for `device` with the default times.
    pub fn new(device: PathBuf) -> WatchdogConfig {
        WatchdogConfig { device, timeout_s: default_watchdog(), gap_s: default_gap(), assume_reliable: false }
    }
}

fn default_level() -> u32 {
    1
}
fn default_timeout() -> u64 {
    60
}
fn default_retries() -> u32 {
    1
}
fn default_gap() -> u64 {
    20
}
fn default_watchdog() -> u64 {
    10
}

impl std::fmt::Debug for FenceDeviceConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "FenceDeviceConfig(node {:?}, level {}, {:?})", self.node, self.level, self.device())
    }
}

impl FenceDeviceConfig {
    fn device(&self) -> Device {
        Device {
            agent: self.agent.clone(),
            action: match self.action {
                FenceAction::Off => Action::Off,
                FenceAction::Reboot => Action::Reboot,
            },
            timeout: Duration::from_secs(self.timeout_s),
            retries: self.retries,
            parameters: self.parameters.clone(),
        }
    }
}

/// Builds the fencing plan from the tables.
pub fn plan(fences: &[FenceDeviceConfig]) -> FencePlan {
    let mut nodes: BTreeMap<String, BTreeMap<u32, Vec<Device>>> = BTreeMap::new();
    for fence in fences {
        nodes.entry(fence.node.clone()).or_default().entry(fence.level).or_default().push(fence.device());
    }
    nodes.into_iter().map(|(node, levels)| (node, levels.into_values().collect())).collect()
}

/// The devices that the node called `name` must switch on for itself.
pub fn unfencing(fences: &[FenceDeviceConfig], name: &str) -> Vec<Device> {
    let key = if fences.iter().any(|fence| fence.node == name) { name } else { ANY };
    fences.iter().filter(|fence| fence.node == key && fence.unfence).map(FenceDeviceConfig::device).collect()
}

/// Validates the tables. Errors never quote a parameter's value.
///
/// # Errors
/// [`Error::Config`] that names the table.
pub fn check(fences: &[FenceDeviceConfig], watchdog: Option<&WatchdogConfig>) -> Result<(), Error> {
    if let Some(FenceDeviceConfig { node, .. }) =
        fences.iter().find(|fence| fence.unfence && fence.action != FenceAction::Off)
    {
        return Err(Error::Config(format!(
            "[[fence]] node = {node:?}: unfence = true needs action = \"off\""
        )));
    }
    for (node, levels) in plan(fences) {
        if node.is_empty() || (node != ANY && node.contains(ANY)) {
            return Err(Error::Config(format!("[[fence]] node = {node:?}: the name of a node, or \"*\"")));
        }
        check_levels(&levels)
            .map_err(|fault| Error::Config(format!("[[fence]] node = {node:?}: {fault}")))?;
    }
    match watchdog {
        Some(watchdog) if !watchdog.device.is_absolute() => {
            Err(Error::Config(format!("watchdog.device = {:?}: an absolute path is needed", watchdog.device)))
        }
        Some(watchdog) if !WATCHDOG_SECONDS.contains(&watchdog.timeout_s) => {
            Err(Error::Config(format!("watchdog.timeout_s = {}: 2 to 600 seconds", watchdog.timeout_s)))
        }
        Some(watchdog) if !GAP_SECONDS.contains(&watchdog.gap_s) => {
            Err(Error::Config(format!("watchdog.gap_s = {}: 1 to 600 seconds", watchdog.gap_s)))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::NodeConfig;
    use super::*;

    fn sample(more: &str) -> Result<NodeConfig, String> {
        let text = format!("cluster = 'c'\nid = 1\nname = 'node1'\naddress = '10.0.0.1'\n{more}");
        let config: NodeConfig = toml::from_str(&text).map_err(|error| error.to_string())?;
        config.check().map(|()| config).map_err(|error| error.to_string())
    }

    #[test]
    fn tables_become_levels() {
        let config = sample(
            "[watchdog]\ndevice = '/dev/watchdog'\n\
             [[fence]]\nnode = 'node2'\nlevel = 2\nagent = 'fence_pdu'\nparameters = { ip = '10.9.0.1', plug = '4' }\n\
             [[fence]]\nnode = 'node2'\nagent = '/usr/sbin/fence_ipmilan'\naction = 'reboot'\ntimeout_s = 20\nretries = 3\n\
             [[fence]]\nnode = 'node2'\nlevel = 2\nagent = 'fence_pdu'\nparameters = { ip = '10.9.0.2', plug = '4' }\n\
             [[fence]]\nnode = '*'\nagent = 'fence_virt'",
        )
        .unwrap();
        assert_eq!(
            config.watchdog.as_ref().map(|watchdog| (watchdog.timeout_s, watchdog.gap_s)),
            Some((10, 20))
        );
        let plan = plan(&config.fence);
        let node2 = &plan["node2"];
        assert_eq!((node2.len(), node2[0].len(), node2[1].len()), (2, 1, 2));
        assert_eq!((node2[0][0].action, node2[0][0].retries), (Action::Reboot, 3));
        assert_eq!(node2[0][0].timeout, Duration::from_secs(20));
        assert_eq!(node2[1][1].parameters["ip"], "10.9.0.2");
        assert_eq!(plan[ANY][0][0].agent, PathBuf::from("fence_virt"));
        let text = toml::to_string(&config).unwrap();
        assert_eq!(toml::from_str::<NodeConfig>(&text).unwrap(), config, "it is written as it is read");
    }

    #[test]
    fn a_wrong_table_is_named_and_no_password_is() {
        for (more, named) in [
            ("[[fence]]\nnode = 'node2'\nagent = ''", "node2"),
            ("[[fence]]\nnode = ''\nagent = 'a'", "node = \"\""),
            ("[[fence]]\nnode = 'node*'\nagent = 'a'", "node*"),
            ("[[fence]]\nnode = 'n'\nagent = 'a'\nunfence = true", "needs action"),
            ("[[fence]]\nnode = 'n'\nagent = 'a'\ntimeout_s = 0", "timeout"),
            ("[[fence]]\nnode = 'n'\nagent = 'a'\nretries = 1000", "retries"),
            ("[[fence]]\nnode = 'n'\nagent = 'a'\ncolour = 'red'", "colour"),
            ("[[fence]]\nnode = 'n'\nagent = 'a'\naction = 'status'", "status"),
            ("[[fence]]\nnode = 'n'\nagent = 'a'\nparameters = { password = \"sec\\nret\" }", "password"),
            ("[watchdog]\ndevice = 'watchdog'", "watchdog.device"),
            ("[watchdog]\ndevice = '/dev/watchdog'\ntimeout_s = 1", "watchdog.timeout_s"),
            ("[watchdog]\ndevice = '/dev/watchdog'\ngap_s = 0", "watchdog.gap_s"),
        ] {
            let message = sample(more).unwrap_err();
            assert!(message.contains(named) && !message.contains("sec\nret"), "{message}");
        }
        let config =
            sample("[[fence]]\nnode = 'n'\nagent = 'a'\nparameters = { password = 'secret' }").unwrap();
        assert!(!format!("{config:?}").contains("secret"));
    }
}
