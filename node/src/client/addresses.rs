//! The cluster's addresses, as the commands and the monitor list them.

use address::client::{Error, call};
use address::wire::{AddressStatus, Operation};
use admin::SocketPaths;

pub const HEAD: [&str; 6] = ["ADDRESS", "STATE", "NODE", "PORTS", "BACKENDS", "SERVICE"];

/// Whether an address is of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressState {
    Up,
    /// It has ports, on which no node listens.
    Unserved,
    /// No node has it.
    Down,
    /// Its service does not run, which that service's state explains.
    Idle,
}

impl AddressState {
    pub const ALL: [AddressState; 4] = [Self::Up, Self::Unserved, Self::Down, Self::Idle];

    pub fn of(address: &AddressStatus) -> AddressState {
        match address.node {
            None if address.service.is_some() => Self::Idle,
            None => Self::Down,
            Some(_) if !address.ports.is_empty() && address.backends.is_empty() => Self::Unserved,
            Some(_) => Self::Up,
        }
    }

    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// All addresses. With `is_cached` they come from the node's own copy of the table, which needs no quorum.
pub fn list(sockets: &SocketPaths, is_cached: bool) -> Result<Vec<AddressStatus>, Error> {
    let mut addresses = call(&sockets.admin_socket(), Operation::List(is_cached))?.addresses;
    if addresses.iter().any(|address| address.service.is_some()) {
        for service in super::services::cached(sockets).unwrap_or_default() {
            let own = addresses.iter_mut().find(|address| address.service.as_ref() == Some(&service.name));
            own.into_iter()
                .for_each(|own| own.node = super::services::nodes(&service).pop().map(str::to_owned));
        }
    }
    Ok(addresses)
}

/// The cells under [`HEAD`].
pub fn cells(address: &AddressStatus) -> Vec<String> {
    vec![
        address.cidr.clone(),
        AddressState::of(address).name(),
        address.node.clone().unwrap_or_default(),
        address.ports.iter().map(u32::to_string).collect::<Vec<_>>().join(","),
        address.backends.join(","),
        address.service.clone().unwrap_or_default(),
    ]
}
