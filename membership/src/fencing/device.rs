//! The configuration of fence devices.
//!
//! A node has levels, which are tried in order. A level has devices, such as two power supplies, which must all succeed.
//!
//! Invariant: a device that passed [`Device::check`] can be written as `key=value` lines. Values are never displayed, because
//! they include passwords.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::fencing_device::*;

/// The maximum number of devices in a level.
pub const DEVICES_MAX: usize = 8;
/// The maximum number of levels for a node.
pub const LEVELS_MAX: usize = 8;
/// The maximum number of parameters of a device.
pub const PARAMETERS_MAX: usize = 64;
/// The maximum size of a parameter's value, in bytes.
pub const VALUE_BYTES_MAX: usize = 4_096;
/// The maximum timeout of an agent.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The maximum number of retries of a device.
pub const RETRIES_MAX: u32 = 16;

/// The action that an agent performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Turn the node off, or cut it off from its storage.
    Off,
    /// Power-cycle the node. It is fenced once it has been off.
    Reboot,
    /// Turn the node on, or restore its access to storage.
    On,
    /// Query the node's power state.
    Status,
    /// Check that the device responds.
    Monitor,
}

impl Action {
    /// The action's name in the agent API.
    pub fn name(self) -> &'static str {
        match self {
            Action::Off => "off",
            Action::Reboot => "reboot",
            Action::On => "on",
            Action::Status => "status",
            Action::Monitor => "monitor",
        }
    }
}

/// One device, and how to use it on one node.
#[derive(Clone, PartialEq, Eq)]
pub struct Device {
    /// The agent: a path, or a name to look up in PATH.
    pub agent: PathBuf,
    /// The fencing action: [`Action::Off`] or [`Action::Reboot`].
    pub action: Action,
    /// After this time the agent is killed, and the attempt fails.
    pub timeout: Duration,
    /// The number of retries before the device's level fails.
    pub retries: u32,
    /// The agent's parameters, such as `ip`, `username` and `plug`.
    pub parameters: BTreeMap<String, String>,
}

impl fmt::Debug for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Device")
            .field("agent", &self.agent)
            .field("action", &self.action)
            .field("timeout", &self.timeout)
            .field("retries", &self.retries)
            .field("parameters", &self.parameters.keys().collect::<Vec<_>>())
            .finish()
    }
}

/// Devices that must all succeed.
pub type Level = Vec<Device>;

/// The levels of each node, by name. Those of [`ANY`] apply to nodes without their own.
pub type FencePlan = BTreeMap<String, Vec<Level>>;

/// The wildcard for all nodes that are not named.
pub const ANY: &str = "*";

/// The levels of the node called `name`.
pub fn levels<'a>(plan: &'a FencePlan, name: &str) -> &'a [Level] {
    plan.get(name).or_else(|| plan.get(ANY)).map_or(&[], Vec::as_slice)
}

/// The agent runs of a level. Rebooting two power supplies in turn would never cut the power, so in a level with several
/// devices all are switched off before any is switched on.
pub(super) fn steps(level: &[Device]) -> Vec<Device> {
    if level.len() == 1 {
        return level.to_vec();
    }
    let with = |action| move |device: &Device| Device { action, ..device.clone() };
    let rebooted = level.iter().filter(|device| device.action == Action::Reboot);
    level.iter().map(with(Action::Off)).chain(rebooted.map(with(Action::On))).collect()
}

/// An error in a device's configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// No agent is named.
    #[error("no agent is named")]
    NoAgent,
    /// The action does not fence.
    #[error("action = {0:?}: only \"off\" and \"reboot\" fence")]
    Action(&'static str),
    /// The timeout is out of range.
    #[error("timeout: 1 to {} seconds", TIMEOUT_MAX.as_secs())]
    Timeout,
    /// A count exceeds its limit.
    #[error("{0}: at most {1}")]
    TooMany(&'static str, usize),
    /// A parameter cannot be written as one `key=value` line.
    #[error(
        "parameter {0:?}: a name must not contain spaces or '='; a value must be one line of at most \
            {VALUE_BYTES_MAX} bytes"
    )]
    Parameter(String),
    /// A parameter that the cluster sets itself.
    #[error("parameter {0:?} is given by the cluster, not by the configuration")]
    Ours(String),
}

impl Device {
    /// Validates the device.
    ///
    /// # Errors
    /// [`DeviceError`], which never quotes a value.
    pub fn check(&self) -> Result<(), DeviceError> {
        if self.agent.as_os_str().is_empty() {
            return Err(DeviceError::NoAgent);
        }
        if !matches!(self.action, Action::Off | Action::Reboot) {
            return Err(DeviceError::Action(self.action.name()));
        }
        if self.timeout < Duration::from_secs(1) || self.timeout > TIMEOUT_MAX {
            return Err(DeviceError::Timeout);
        }
        if self.retries > RETRIES_MAX {
            return Err(DeviceError::TooMany("retries", RETRIES_MAX as usize));
        }
        if self.parameters.len() > PARAMETERS_MAX {
            return Err(DeviceError::TooMany("parameters", PARAMETERS_MAX));
        }
        for (name, value) in &self.parameters {
            let plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
            let sayable = !name.is_empty() && name.chars().all(plain);
            if !sayable || value.len() > VALUE_BYTES_MAX || value.contains(['\n', '\r', '\0']) {
                return Err(DeviceError::Parameter(name.clone()));
            }
            if ["action", "option", "nodename"].contains(&name.as_str()) {
                return Err(DeviceError::Ours(name.clone()));
            }
        }
        Ok(())
    }

    /// The agent's standard input: parameters, action and node name. If no `plug` or `port` is configured, the plug is the node's
    /// name.
    pub fn request(&self, action: Action, node: &str) -> String {
        let mut text = String::new();
        for (name, value) in &self.parameters {
            text.push_str(&format!("{name}={value}\n"));
        }
        if !self.parameters.contains_key("plug") && !self.parameters.contains_key("port") {
            text.push_str(&format!("plug={node}\n"));
        }
        text.push_str(&format!("nodename={node}\naction={}\n", action.name()));
        text
    }
}

/// Validates the levels of one node.
///
/// # Errors
/// [`DeviceError`].
pub fn check_levels(levels: &[Level]) -> Result<(), DeviceError> {
    if levels.len() > LEVELS_MAX {
        return Err(DeviceError::TooMany("levels of a node", LEVELS_MAX));
    }
    if levels.iter().any(|level| level.len() > DEVICES_MAX) {
        return Err(DeviceError::TooMany("devices of a level", DEVICES_MAX));
    }
    levels.iter().flatten().try_for_each(Device::check)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn device(agent: &str) -> Device {
        Device {
            agent: agent.into(),
            action: Action::Off,
            timeout: Duration::from_secs(5),
            retries: 1,
            parameters: [("ip", "10.0.0.9"), ("password", "secret"), ("plug", "7")]
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
        }
    }

    #[test]
    fn an_agent_reads_lines_as_the_stock_ones_expect_them() {
        let text = device("fence_ipmilan").request(Action::Off, "node2");
        assert_eq!(text, "ip=10.0.0.9\npassword=secret\nplug=7\nnodename=node2\naction=off\n");
        let mut device = device("fence_virt");
        device.parameters.clear();
        assert_eq!(device.request(Action::Status, "node2"), "plug=node2\nnodename=node2\naction=status\n");
    }

    #[test]
    fn a_node_that_is_not_named_has_the_levels_of_any() {
        let plan: FencePlan =
            [("node2".into(), vec![vec![device("a")]]), (ANY.into(), vec![vec![device("b")]])].into();
        let first = |name| levels(&plan, name)[0][0].agent.clone();
        assert_eq!((first("node2"), first("node3")), ("a".into(), "b".into()));
        assert!(levels(&FencePlan::new(), "node2").is_empty());
    }

    #[test]
    fn a_password_is_never_shown() {
        let shown = format!("{:?}", device("x"));
        assert!(shown.contains("password") && !shown.contains("secret"));
    }

    #[test]
    fn what_cannot_be_said_to_an_agent_is_refused() {
        assert_eq!(device("x").check(), Ok(()));
        let with = |name: &str, value: &str| {
            let mut device = device("x");
            device.parameters.insert(name.into(), value.into());
            device.check()
        };
        assert_eq!(with("a b", "1"), Err(DeviceError::Parameter("a b".into())));
        assert_eq!(with("a=b", "1"), Err(DeviceError::Parameter("a=b".into())));
        assert_eq!(with("a", "1\naction=on"), Err(DeviceError::Parameter("a".into())));
        assert_eq!(with("action", "on"), Err(DeviceError::Ours("action".into())));
        assert_eq!(
            Device { action: Action::Status, ..device("x") }.check(),
            Err(DeviceError::Action("status"))
        );
        assert_eq!(device("").check(), Err(DeviceError::NoAgent));
        assert_eq!(Device { timeout: Duration::ZERO, ..device("x") }.check(), Err(DeviceError::Timeout));
        assert!(check_levels(&vec![vec![device("x")]; LEVELS_MAX + 1]).is_err());
        assert!(check_levels(&[vec![device("x"); DEVICES_MAX + 1]]).is_err());
    }
}
