//! A node's configuration: `node.toml` in its state directory, every key with its unit and default.

mod additions;
mod disks;
mod fences;
mod gpus;
mod keys;
mod links;
mod rdma;

pub(crate) use additions::{AddedKeys, CipherChoice, ThreadCount};
pub use fences::{FenceAction, FenceDeviceConfig, WatchdogConfig, plan as fence_plan, unfencing};
pub use gpus::GpuConfig;
pub use keys::{KeyRing, RekeyStep};
pub use links::{Provider, RAILS_MAX, Security, all_providers};
pub use rdma::RdmaConfig;

#[doc(hidden)]
pub use crate::compat::config::*;

use crate::error::Error;
use base::{NodeId, PidRegions};
use membership::table::NAME_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The port of `ssid` on the fabric, and of heartbeats; `ssid --data` has the next one.
pub const PORT: u16 = 7100;
/// The default number of pids in each node's home region.
pub const PID_REGION: u32 = 16_384;
/// The largest `node.toml` or key file, in MiB. The fence devices of 1,000 nodes take less than one.
const FILE_MIB_MAX: u64 = 4;

/// The contents of `node.toml`. The manual's table of keys is generated from the comments of these fields.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The cluster's name, of 1 to 63 bytes.
    pub cluster: String,
    /// The node's number, given at `ssi cluster init` (1) or `ssi node join`.
    pub id: u32,
    /// The node's name, unique in the cluster; also the host name of its view. It has up to 63 letters, digits, `-`,
    /// `_` and `.`.
    pub name: String,
    /// The address that the other nodes reach this one by.
    pub address: IpAddr,
    /// Port of `ssid`; the data daemon and `ssi-forward` use the next two. Default 7100.
    #[serde(default = "default_port")]
    pub port: u16,
    /// Pids in each node's home region, a power of two from 512 to 1048576. It is the same on all nodes, and is fixed
    /// at `ssi cluster init`. Default 16384.
    #[serde(default = "default_region")]
    pub pid_region: u32,
    /// Cores that this node gives to the cluster. Default: all it has.
    #[serde(default = "default_cpus")]
    pub cpus: u32,
    /// Numbers of the processors that programs leave to the daemons. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved_cpus: Vec<u32>,
    /// Memory that this node gives to the cluster, MiB. Default: all it has.
    #[serde(default = "default_memory")]
    pub memory_mib: u64,
    /// The GPUs that this node gives to the batch queue: `"auto"` for all of NVIDIA and AMD, or a list of device files.
    /// Jobs cannot open its other GPUs. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuConfig>,
    /// Relative speed of one core; 100 is the reference. Default 100.
    #[serde(default = "default_speed")]
    pub speed: u32,
    /// Where the filesystem is mounted in the view, directly below `/`. Default `/ssi`.
    #[serde(default = "default_mount")]
    pub mount: PathBuf,
    /// Directory of this node's object store, as an absolute path. Default `ost` in the state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ost_dir: Option<PathBuf>,
    /// Directories of this node's object stores, one on each disk, in place of `ost_dir`. At most 256.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ost_dirs: Vec<PathBuf>,
    /// Directory of the metadata store, which is synced for every change that is not cached. Default `mdt` in the
    /// state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mdt_dir: Option<PathBuf>,
    /// Whether new file data is placed on this node; `false` for login and diskless nodes. Default `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<bool>,
    /// The bound on the filesystem's I/O buffers, MiB, from 32 to 65536. A tenth is for buffered writes. Default 256,
    /// or 16 for each core up to 512, or 32 for each I/O thread or 96 for each disk if that is more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffer_mib: Option<usize>,
    /// The bound on the filesystem's cache of metadata, small files and their locks, MiB, from 1 to 4096. An inode
    /// takes about 1.5 KiB. Default 192.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_mib: Option<usize>,
    /// The cache of the metadata store, MiB, from 1 to 1048576. Default: a sixteenth of `memory_mib`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_cache_mib: Option<usize>,
    /// Whether the object store keeps large files out of the page cache until their second read. Default `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drop_behind: Option<bool>,
    /// Extra addresses of this node, one for each further network (rail). The daemons listen on the same ports there, bulk data
    /// uses all rails, and a failed rail loses no data. At most 7. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rails: Vec<IpAddr>,
    /// Link protection: `"encrypted"`, or `"authenticated"` (both ends prove the cluster key, then send
    /// plaintext) for trusted networks. The stricter setting of two nodes applies. Default `"encrypted"`.
    #[serde(default)]
    pub security: Security,
    /// Whether encrypted links use RDMA where both ends allow it. `ssi cluster init` and `ssi node join` write `true`.
    /// Default `false`, so that an upgrade does not change a node's transport.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted_rdma: bool,
    /// The allowed transports; a link uses the best one that both ends have. Must include `"tcp"`. Default: `["shm", "verbs",
    /// "tcp"]`.
    #[serde(default = "all_providers")]
    pub providers: Vec<Provider>,
    /// Directory of the sockets over which nodes of the same host share memory; its path must be the same for
    /// all of them, and have at most about 70 bytes. Default `shm` in the state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_dir: Option<PathBuf>,
    /// RDMA ports, partition and quality of service. Default: ports are found from the addresses.
    #[serde(default, skip_serializing_if = "RdmaConfig::is_default")]
    pub rdma: RdmaConfig,
    /// A watchdog device that resets this machine if the node has had no lease for longer than `gap_s` and has not killed its
    /// processes. The supervisor feeds it. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<WatchdogConfig>,
    /// Fence devices for nodes that are DOWN: one table per device and node. The master uses its own file, so list them
    /// on every voter. If they contain passwords, the file must be readable only by its owner. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fence: Vec<FenceDeviceConfig>,
    /// Seconds that the slowest machine needs from power-on to a running node. After a cluster-wide power cut, missing nodes are
    /// not fenced for this long. Default 300.
    #[serde(default = "default_startup")]
    pub startup_s: u64,
    /// Whether the migration stub is set-user-id root. Without that, only root's processes can migrate back to this node after they
    /// have left it. Default true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setuid_stub: Option<bool>,
}

fn default_port() -> u16 {
    PORT
}
fn default_region() -> u32 {
    PID_REGION
}
fn default_speed() -> u32 {
    100
}
/// The default of [`NodeConfig::startup_s`].
pub fn default_startup() -> u64 {
    membership::Timings::default().startup.as_secs()
}
fn default_mount() -> PathBuf {
    PathBuf::from("/ssi")
}

/// The cores of this machine that we may use.
pub fn default_cpus() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

/// The memory of this machine, MiB.
pub fn default_memory() -> u64 {
    let info = rustix::system::sysinfo();
    (info.totalram * u64::from(info.mem_unit)) >> 20
}

impl NodeConfig {
    /// The pid regions of the cluster.
    pub fn regions(&self) -> PidRegions {
        PidRegions::new(self.pid_region).expect("checked when the file was read")
    }

    /// The GPUs that the node can use, and a message for each that it cannot.
    pub(crate) fn find_gpus(&self) -> (Vec<batch::Gpu>, Vec<String>) {
        self.gpus.as_ref().map(GpuConfig::find).unwrap_or_default()
    }

    /// The node's number.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Where `ssid` listens; heartbeats arrive there as well, by UDP.
    pub fn control_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// The primary address of `ssid --data`, which also listens on any further rails.
    pub fn data_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port + 1)
    }

    /// Validates the values.
    ///
    /// # Errors
    /// [`Error::Config`] that names the key.
    pub fn check(&self) -> Result<(), Error> {
        let wrong = |what: String| Err(Error::Config(what));
        if PidRegions::new(self.pid_region).is_none() {
            return wrong(format!(
                "pid_region = {}: a power of two from 512 to 1048576 is needed",
                self.pid_region
            ));
        }
        if self.id == 0 || self.id > self.regions().node_max().0 {
            return wrong(format!(
                "id = {}: 1 to {} fit this pid_region",
                self.id,
                self.regions().node_max()
            ));
        }
        if self.cluster.is_empty() || self.cluster.len() > NAME_BYTES_MAX {
            return wrong(format!(
                "cluster = {:?}: a name of 1 to {NAME_BYTES_MAX} bytes is needed",
                self.cluster
            ));
        }
        if self.name.is_empty()
            || self.name.len() > NAME_BYTES_MAX
            || !self.name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        {
            return wrong(format!(
                "name = {:?}: 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'",
                self.name
            ));
        }
        if self.cpus == 0 || self.speed == 0 || self.memory_mib == 0 {
            return wrong("cpus, speed and memory_mib must be at least 1".into());
        }
        if self.port == 0 || self.port == u16::MAX {
            return wrong(format!("port = {}: 1 to 65534, the next one is used as well", self.port));
        }
        if !self.mount.is_absolute() || self.mount.parent() != Some(Path::new("/")) {
            return wrong(format!("mount = {:?}: a directory directly below / is needed", self.mount));
        }
        if let Some(mib) = self.cache_mib.filter(|mib| !(1..=4_096).contains(mib)) {
            return wrong(format!("cache_mib = {mib}: must be from 1 to 4096"));
        }
        if let Some(mib) = self.buffer_mib.filter(|mib| !(32..=65_536).contains(mib)) {
            return wrong(format!("buffer_mib = {mib}: must be from 32 to 65536"));
        }
        if let Some(mib) = self.metadata_cache_mib.filter(|mib| !(1..=1 << 20).contains(mib)) {
            return wrong(format!("metadata_cache_mib = {mib}: must be from 1 to 1048576"));
        }
        if let Some(cpu) =
            self.reserved_cpus.iter().find(|cpu| **cpu as usize >= rustix::thread::CpuSet::MAX_CPU)
        {
            return wrong(format!("reserved_cpus: there is no processor {cpu}; `lscpu -e` lists them"));
        }
        disks::check(self.ost_dir.as_deref(), &self.ost_dirs, self.mdt_dir.as_deref())?;
        self.gpus.iter().try_for_each(GpuConfig::check)?;
        fences::check(&self.fence, self.watchdog.as_ref())?;
        self.check_links()
    }
}

/// A node's state directory, and the paths in it.
#[derive(Clone, Debug)]
pub struct StateDir(pub PathBuf);

impl StateDir {
    /// The directory that the user names, otherwise the machine's. It is made absolute: the daemons work in another
    /// directory than the command that starts them.
    ///
    /// # Errors
    /// The working directory is gone.
    pub fn chosen(dir: Option<&Path>) -> Result<StateDir, Error> {
        let dir = dir.map_or_else(admin::default_state_dir, Path::to_path_buf);
        std::path::absolute(dir).map(StateDir).map_err(Error::step("find the working directory"))
    }

    /// `node.toml`.
    pub fn config_file(&self) -> PathBuf {
        self.0.join("node.toml")
    }
    /// The accounting file: resource usage of finished commands that were started from this node.
    pub fn usage_file(&self) -> PathBuf {
        self.0.join("usage")
    }
    /// The cluster key, mode 0600.
    pub fn key_file(&self) -> PathBuf {
        self.0.join("key")
    }
    /// The directory that is bound into the view: it holds the sockets which commands use.
    pub fn run_dir(&self) -> PathBuf {
        self.0.join("run")
    }
    /// The admin socket of `ssid`.
    pub fn admin_socket(&self) -> PathBuf {
        self.run_dir().join("admin.sock")
    }
    /// The admin socket of `ssid --data`.
    pub fn data_socket(&self) -> PathBuf {
        self.run_dir().join("data.sock")
    }
    /// The socket of the lock manager, for the programs of the node.
    pub fn lock_socket(&self) -> PathBuf {
        self.run_dir().join(admin::LOCK_SOCKET)
    }
    /// The lock manager's recovery state, for restarts of its daemon.
    pub fn lock_book(&self) -> PathBuf {
        self.0.join("locks")
    }
    /// The socket of ssi-init, mode 0600.
    pub fn init_socket(&self) -> PathBuf {
        self.0.join("init.sock")
    }
    /// The supervisor's socket, on which `ssid` sends heartbeats and the lease; mode 0600.
    pub fn keeper_socket(&self) -> PathBuf {
        self.0.join("keeper.sock")
    }
    /// Logs of the node's processes.
    pub fn log_file(&self, process: &str) -> PathBuf {
        self.0.join(format!("{process}.log"))
    }
    /// The identities of the node's stores.
    pub fn stores_file(&self) -> PathBuf {
        self.0.join("stores")
    }
    /// The metadata store.
    pub fn mdt_dir(&self, config: &NodeConfig) -> PathBuf {
        config.mdt_dir.clone().unwrap_or_else(|| self.0.join("mdt"))
    }
    /// Whether this is a node of a local cluster, which shares its machine and its disk with the others.
    pub(crate) fn is_local(&self) -> bool {
        ["cluster.json", "local.log"].iter().any(|file| self.0.with_file_name(file).exists())
    }
    /// The object store.
    pub fn ost_dir(&self, config: &NodeConfig) -> PathBuf {
        config.ost_dir.clone().unwrap_or_else(|| self.0.join("ost"))
    }

    /// Reads and checks `node.toml`.
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::File`].
    pub fn load(&self) -> Result<NodeConfig, Error> {
        Ok(self.load_all()?.0)
    }

    /// As [`StateDir::load`], with the keys that [`NodeConfig`] lacks.
    pub(crate) fn load_all(&self) -> Result<(NodeConfig, AddedKeys), Error> {
        let path = self.config_file();
        let text = read_text(&path)?;
        let (config, added) =
            additions::parse(&text).map_err(|e| Error::Config(format!("{}: {e}", path.display())))?;
        config.check()?;
        Ok((config, added))
    }

    /// Writes `node.toml`.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn store(&self, config: &NodeConfig) -> Result<(), Error> {
        let kept = self.load_all().map(|(_, added)| added.lines()).unwrap_or_default();
        let text = kept + &toml::to_string(config).map_err(|e| Error::Config(e.to_string()))?;
        crate::durable::write(&self.config_file(), text.as_bytes(), 0o644)
    }

    /// Reads this node's current cluster key.
    ///
    /// # Errors
    /// [`Error::File`] or [`Error::Config`].
    pub fn key(&self) -> Result<fabric::ClusterKey, Error> {
        read_key(&self.key_file())
    }

    /// Reads all keys in the key file.
    ///
    /// # Errors
    /// [`Error::File`] or [`Error::Config`].
    pub fn key_ring(&self) -> Result<KeyRing, Error> {
        KeyRing::read(&self.key_file())
    }

    /// Stores the cluster key, readable by the owner only.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn store_key(&self, key: &fabric::ClusterKey) -> Result<(), Error> {
        KeyRing::one(key.clone()).store(self)
    }
}

/// Reads a configuration file, and refuses one that is too large without reading the rest.
fn read_text(path: &Path) -> Result<String, Error> {
    let failed = |source| Error::File { path: path.into(), source };
    let (mut bytes, limit) = (Vec::new(), FILE_MIB_MAX << 20);
    std::fs::File::open(path)
        .and_then(|file| file.take(limit + 1).read_to_end(&mut bytes))
        .map_err(failed)?;
    if bytes.len() as u64 > limit {
        return Err(Error::Config(format!(
            "{}: larger than the limit of {FILE_MIB_MAX} MiB; check that it is the right file",
            path.display()
        )));
    }
    std::io::read_to_string(&bytes[..]).map_err(failed)
}

/// Reads a cluster key from a file.
///
/// # Errors
/// [`Error::File`] or [`Error::Config`] if it is no key.
pub fn read_key(path: &Path) -> Result<fabric::ClusterKey, Error> {
    KeyRing::read(path).map(|ring| ring.current)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> NodeConfig {
        toml::from_str("cluster = 'c'\nid = 1\nname = 'node1'\naddress = '127.0.0.1'").unwrap()
    }

    #[test]
    fn what_is_not_said_has_a_default() {
        let config = sample();
        config.check().unwrap();
        assert_eq!((config.port, config.pid_region, config.mount), (PORT, PID_REGION, "/ssi".into()));
    }

    #[test]
    fn a_wrong_value_is_named() {
        for (config, key) in [
            (NodeConfig { pid_region: 1000, ..sample() }, "pid_region"),
            (NodeConfig { id: 0, ..sample() }, "id"),
            (NodeConfig { id: 400, ..sample() }, "id"),
            (NodeConfig { name: "a b".into(), ..sample() }, "name"),
            (NodeConfig { name: "n".repeat(64), ..sample() }, "1 to 63 letters"),
            (NodeConfig { cluster: String::new(), ..sample() }, "cluster = "),
            (NodeConfig { cluster: "c".repeat(64), ..sample() }, "cluster = "),
            (NodeConfig { cpus: 0, ..sample() }, "cpus"),
            (NodeConfig { mount: "/a/b".into(), ..sample() }, "mount"),
        ] {
            let message = config.check().unwrap_err().to_string();
            assert!(message.contains(key), "{message}");
        }
    }

    #[test]
    fn names_may_have_63_bytes() {
        NodeConfig { name: "n".repeat(63), cluster: "c".repeat(63), ..sample() }.check().unwrap();
    }

    #[test]
    fn a_huge_file_is_refused_without_being_read() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir(dir.path().into());
        for file in [state.config_file(), state.key_file()] {
            std::fs::File::create(file).unwrap().set_len(100 << 30).unwrap();
        }
        for error in [state.load().err(), state.key().err()] {
            let message = error.unwrap().to_string();
            assert!(message.contains("larger than the limit of 4 MiB"), "{message}");
        }
    }

    #[test]
    fn a_key_that_nobody_knows_is_an_error() {
        assert!(
            toml::from_str::<NodeConfig>("cluster='c'\nid=1\nname='n'\naddress='::1'\ncolour='red'").is_err()
        );
    }
}
