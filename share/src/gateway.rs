//! The shares at one address, and how they are stored in the definition of a service.

use crate::{ClientNetwork, Error, server};
use address::Cidr;
use keepalive::{Definition, Program, SHARES_VARIABLE};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::{Component, Path};
use std::str::FromStr;
use xxhash_rust::xxh3::xxh3_64;

/// The default time for which a silent client keeps its locks.
pub const LEASE_SECONDS: u32 = 30;
/// Linux renews a lease at most every 5 s, so with a shorter one than this a live client could lose its locks.
pub const LEASE_SECONDS_MIN: u32 = 10;
const NAME_BYTES_MAX: usize = 64;
const PATH_BYTES_MAX: usize = 1_000;
/// Three failed checks restart the server, which must not happen while it waits for a failover of the filesystem.
const CHECK_INTERVAL_MS: u64 = 20_000;

/// The name by which clients mount a share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShareName(String);

impl FromStr for ShareName {
    type Err = Error;

    fn from_str(name: &str) -> Result<ShareName, Error> {
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_valid { Ok(ShareName(name.into())) } else { Err(Error::Name) }
    }
}

impl fmt::Display for ShareName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

/// Which of a client's users the server replaces with another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Squash {
    /// Root becomes nobody.
    Root,
    /// Nobody is replaced.
    None,
    /// Everybody becomes this user.
    All {
        /// The user.
        uid: u32,
        /// The user's group.
        gid: u32,
    },
}

/// One shared directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The path below the filesystem's root, with a slash before each name.
    pub directory: String,
    /// The machines that may mount it.
    pub clients: Vec<ClientNetwork>,
    /// Whether clients can change nothing.
    pub is_read_only: bool,
    /// Whose rights the clients' users have.
    pub squash: Squash,
    /// The server puts this into the share's file handles.
    pub(crate) export_id: u16,
}

impl Share {
    /// A writable share of `path`, in a filesystem that is mounted at `mount_point`. Root is squashed.
    pub fn new(path: &str, mount_point: &str, clients: Vec<ClientNetwork>) -> Result<Share, Error> {
        if path.len() > PATH_BYTES_MAX || path.contains(char::is_control) {
            return Err(Error::Unusual(path.into()));
        }
        let step = |part| match part {
            Component::Normal(name) => Some(format!("/{}", name.display())),
            _ => None,
        };
        let below = Path::new(path).strip_prefix(mount_point).ok();
        let directory = below.and_then(|below| below.components().map(step).collect());
        let directory = directory.ok_or_else(|| Error::Outside(path.into(), mount_point.into()))?;
        Ok(Share { directory, clients, is_read_only: false, squash: Squash::Root, export_id: 0 })
    }
}

/// Tells the locks of one gateway from those of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayId(pub(crate) u16);

/// The NFS server at one address. This is stored as JSON, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    pub(crate) id: GatewayId,
    /// Its address.
    pub ip: IpAddr,
    /// The time for which a silent client keeps its locks.
    pub lease_seconds: u32,
    /// What it serves.
    pub shares: BTreeMap<ShareName, Share>,
}

/// A free number other than 0. It follows from `text`, so that what is removed and added again has the same.
fn number_for(text: &str, is_taken: impl Fn(u16) -> bool) -> u16 {
    let mut numbers = (xxh3_64(text.as_bytes()) as u16..u16::MAX).chain(0..);
    numbers
        .find(|number| *number != 0 && !is_taken(*number))
        .expect("the definitions' size limits their number")
}

impl Gateway {
    /// A gateway without shares.
    pub fn new(ip: IpAddr, others: &[&Gateway]) -> Gateway {
        let id = GatewayId(number_for(&ip.to_string(), |id| others.iter().any(|other| other.id.0 == id)));
        Gateway { id, ip, lease_seconds: LEASE_SECONDS, shares: BTreeMap::new() }
    }

    /// The gateway that a service runs, if it runs one.
    pub fn of(definition: &Definition) -> Option<Gateway> {
        Gateway::parse(definition.program.shares()?).ok()
    }

    /// Raises a lease that is too short, as an earlier release may have stored it.
    pub(crate) fn parse(stored: &str) -> serde_json::Result<Gateway> {
        let gateway: Gateway = serde_json::from_str(stored)?;
        Ok(Gateway { lease_seconds: gateway.lease_seconds.max(LEASE_SECONDS_MIN), ..gateway })
    }

    /// Adds a share.
    pub fn add(&mut self, name: ShareName, share: Share) -> Result<(), Error> {
        if let Some(other) = share.clients.iter().find(|each| each.ip.is_ipv4() != self.ip.is_ipv4()) {
            return Err(Error::Family(*other, self.ip));
        }
        let is_taken = |id| self.shares.values().any(|other| other.export_id == id);
        let export_id = number_for(&format!("{name}{}", share.directory), is_taken);
        self.shares.insert(name, Share { export_id, ..share });
        Ok(())
    }

    /// The name of its service.
    pub fn service_name(&self) -> String {
        format!("nfs-{}", self.ip).replace(':', "_")
    }

    /// What a client mounts.
    pub fn source(&self, name: &ShareName) -> String {
        if self.ip.is_ipv4() { format!("{}:/{name}", self.ip) } else { format!("[{}]:/{name}", self.ip) }
    }

    /// Its service, which may run on these nodes, or else on all.
    pub fn definition(&self, address: Cidr, nodes: Vec<u32>) -> Result<Definition, Error> {
        // These name the runner's own program, which a reload upgrades, unlike the one in /run/ssi/bin.
        let command = ["/run/ssi/localproc/self/exe", server::ARGUMENT, server::SERVE];
        let check = format!("exec /run/ssi/localproc/$PPID/exe {} {}", server::ARGUMENT, server::CHECK);
        let program = Program {
            environment: [(SHARES_VARIABLE.into(), serde_json::json!(self).to_string())].into(),
            address: Some(address.to_string()),
            check: Some(check),
            check_interval_ms: CHECK_INTERVAL_MS,
            ..Program::new(command.map(String::from).into())
        };
        let definition = Definition { nodes, ..Definition::new(program) };
        match definition.validate(&self.service_name()) {
            Err(keepalive::InvalidDefinition::Size(_)) => Err(Error::Full(self.ip)),
            _ => Ok(definition),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_lies_below_the_mount_point() {
        let directory = |path| Share::new(path, "/ssi", Vec::new()).ok().map(|share| share.directory);
        assert_eq!(["/ssi/", "//ssi/./a b//c/"].map(|path| directory(path).unwrap()), ["", "/a b/c"]);
        assert_eq!(["/ssi2", "ssi/a", "/ssi/../etc", "/ssi/a\nb"].map(directory), [None, None, None, None]);
    }

    #[test]
    fn a_stored_gateway_reads_back() {
        let stored = r#"{"id":7,"ip":"fd00::9","lease_seconds":30,"shares":{"a":{
            "clients":[{"ip":"fd00::","prefix":64}],
            "directory":"/a","export_id":3,"is_read_only":true,"squash":{"All":{"uid":5,"gid":6}}}}}"#;
        let gateway = Gateway::parse(stored).unwrap();
        assert_eq!(Gateway::parse(&stored.replace(":30,", ":3,")).unwrap().lease_seconds, 10);
        let definition = gateway.definition("fd00::9/64".parse().unwrap(), Vec::new()).unwrap();
        assert_eq!(definition.validate(&gateway.service_name()), Ok(()));
        assert_eq!(Gateway::of(&definition), Some(gateway));
    }

    #[test]
    fn a_number_that_is_taken_is_not_given_again() {
        assert_eq!(number_for("a", |number| number != 1), 1);
    }
}
