//! How nfs-ganesha is found, configured, started and checked.

use super::last_words;
use super::recovery::{CURRENT, EPOCH, PREVIOUS, Recovery};
use super::sandbox::{CONFIGURATION, LIBRARY, LOADED_MARK, PID_FILE, ROOT};
use crate::error::step;
use crate::{ClientNetwork, Error, Gateway, Share, ShareName, Squash};
use admin::SocketPaths;
use base::NodeId;
use keepalive::task;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Resource, Rlimit, getrlimit, pidfd_open, setrlimit};
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};

const PROGRAM: &str = "ganesha.nfsd";
/// Fails if a node cannot run the server, and prints what [`obstacle`] explains. Without its plug-in the server would
/// run, but serve nothing. Otherwise it prints the [`Version`].
const PROBE: &str = r#"for place in /usr/lib* /usr/lib/*-linux-gnu /usr/local/lib*; do
    [ -s $place/ganesha/libfsalvfs.so ] && found=$(command -v ganesha.nfsd)
done
[ "$found" ] || exit
version=$(ganesha.nfsd -v 2>&1)
number=${version#*= V}; number=${number%%[!0-9.]*}
case $number in 4.3 | 6.5) ;; *) echo "$version"; exit 1; esac
if grep -qs ': 0*:0801 0*:0000 0A' /run/ssi/localproc/net/tcp /run/ssi/localproc/net/tcp6; then echo port; exit 1; fi
echo $number"#;
const PORT: u16 = 2049;
const NOBODY: u32 = 65_534;
const DESCRIPTORS_MAX: u64 = 1 << 20;

/// The versions with which the tests run. Each differs from the next in ways that only tests have revealed.
#[derive(Clone, Copy)]
pub enum Version {
    V4_3,
    V6_5,
}

/// A running server.
pub struct Server {
    process: Child,
    last_words: Option<JoinHandle<String>>,
}

impl Server {
    /// Waits for this long, and fails as soon as the server ends.
    pub fn watch(&mut self, time: Timespec) -> Result<(), Error> {
        const STEP: &str = "wait for the NFS server";
        let process = pidfd_open(Pid::from_child(&self.process), PidfdFlags::empty()).map_err(step(STEP))?;
        let _ = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&time));
        let Some(status) = self.process.try_wait().map_err(step(STEP))? else { return Ok(()) };
        let last_words = self.last_words.take().and_then(|copier| copier.join().ok()).unwrap_or_default();
        Err(Error::Ended { status, last_words })
    }
}

fn obstacle(printed: &str) -> Error {
    match printed.trim() {
        "" => Error::NotInstalled,
        "port" => Error::PortInUse,
        version => Error::Version(version.into()),
    }
}

/// Checks that a node can run the server.
pub fn probe(sockets: &SocketPaths, node: NodeId) -> Result<(), Error> {
    match task::run(&sockets.admin_socket(), node, &["/bin/sh", "-c", PROBE], None) {
        Err(task::Error::Failed(printed)) => Err(obstacle(&printed)),
        result => Ok(result?),
    }
}

/// Checks that this node can run the server.
pub fn check_host() -> Result<Version, Error> {
    let ran = Command::new("/bin/sh").args(["-c", PROBE]).output().map_err(step("run a shell"))?;
    match String::from_utf8_lossy(&ran.stdout).trim() {
        "4.3" => Ok(Version::V4_3),
        "6.5" => Ok(Version::V6_5),
        printed => Err(obstacle(printed)),
    }
}

pub fn start(version: Version, gateway: &Gateway, recovery: &Recovery) -> io::Result<Server> {
    std::fs::write(CONFIGURATION, configuration(version, gateway, recovery))?;
    // Each file that a client has open takes a descriptor.
    let limit = |count| setrlimit(Resource::Nofile, Rlimit { current: count, maximum: count });
    limit(Some(DESCRIPTORS_MAX)).or_else(|_| limit(getrlimit(Resource::Nofile).maximum))?;
    let mut process = Command::new(PROGRAM)
        .args(["-F", "-L", "STDERR", "-f", CONFIGURATION, "-p", PID_FILE])
        .args(["-E", &recovery.epoch.to_string()])
        .env("LD_PRELOAD", LIBRARY)
        // The library checks at the start where each call leads.
        .env("LD_BIND_NOW", "1")
        .env("SSI_GATEWAY", format!("{} {}", gateway.id.0, recovery.epoch))
        .env("SSI_EPOCH_FILE", recovery.directory.join(EPOCH))
        .env("SSI_CLIENTS", recovery.directory.join(CURRENT))
        .env("SSI_FORMER_CLIENTS", recovery.directory.join(PREVIOUS))
        .env("SSI_GRACE_MARK", recovery.grace_mark())
        // On the host's bus it would take the name of the host's own server.
        .env("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/dev/null")
        .stderr(Stdio::piped())
        .spawn()?;
    let messages = process.stderr.take().expect("it is piped");
    let copier = thread::Builder::new().spawn(|| last_words::copy(messages, io::stderr()))?;
    Ok(Server { process, last_words: Some(copier) })
}

/// Calls the procedure that does nothing (RFC 5531), and waits for the start of the reply.
pub fn ping(ip: IpAddr) -> io::Result<()> {
    const NULL_CALL: [u32; 11] = [1 << 31 | 40, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
    let mut stream = TcpStream::connect((ip, PORT))?;
    stream.write_all(NULL_CALL.map(u32::to_be_bytes).as_flattened())?;
    stream.read_exact(&mut [0; 28])
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
}

/// The server caches no attributes and no listings, and gives no delegations, because it hears of no job's change.
/// It closes idle files each second, because a job cannot run a program that is open for writing.
fn configuration(version: Version, gateway: &Gateway, recovery: &Recovery) -> String {
    let Gateway { ip, lease_seconds, .. } = gateway;
    let (grace_seconds, state) = (2 * lease_seconds, quoted(&recovery.directory.to_string_lossy()));
    let exports: String = gateway.shares.iter().map(|(name, share)| export(name, share)).collect();
    let (core, protocol, cache) = match version {
        Version::V4_3 => ("", "", ""),
        // By default it needs CAP_SYS_RESOURCE, keeps the locks of expired clients until another client wants them,
        // ends the grace period in the middle of a reclaim, and remembers a file's first owner.
        Version::V6_5 => (
            "Allow_Set_Io_Flusher_Fail = true;",
            "Expired_Client_Threshold = 0; Sticky_Grace = true;",
            "Use_Cached_Owner_On_Owner_Override = false;",
        ),
    };
    format!(
        r#"%include "{LOADED_MARK}"
NFS_CORE_PARAM {{
    Bind_Addr = {ip}; NFS_Port = {PORT}; Protocols = 4; Clustered = false; Mount_Path_Pseudo = true;
    Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false; {core}
}}
NFSv4 {{
    Server_Owner = "ssi-{ip}"; Server_Scope = "ssi-{ip}"; Only_Numeric_Owners = true; Delegations = false;
    Lease_Lifetime = {lease_seconds}; Grace_Period = {grace_seconds}; Minor_Versions = 0, 1; {protocol}
    RecoveryBackend = fs; RecoveryRoot = {state}; RecoveryDir = "{CURRENT}"; RecoveryOldDir = "{PREVIOUS}";
}}
NFS_KRB5 {{ Active_krb5 = false; CCacheDir = /tmp; }}
MDCACHE {{ Dir_Chunk = 0; FD_LWMark_Percent = 0; LRU_Run_Interval = 1; Reaper_Work_Per_Lane = 2000; {cache} }}
LOG {{ Default_Log_Level = WARN; COMPONENTS {{ CLIENTID = EVENT; DBUS = FATAL; NFS_CB = FATAL; }} }}
EXPORT_DEFAULTS {{ Attr_Expiration_Time = 0; Protocols = 4; Transports = TCP; SecType = sys; PrivilegedPort = true; }}
{exports}"#
    )
}

fn export(name: &ShareName, share: &Share) -> String {
    // Without the final slash, the server would read on after a name that ends with a backslash.
    let (path, pseudo) = (quoted(&format!("{ROOT}{}/", share.directory)), quoted(&format!("/{name}")));
    let (id, access) = (share.export_id, if share.is_read_only { "RO" } else { "RW" });
    let (squash, uid, gid) = match share.squash {
        Squash::Root => ("root_squash", NOBODY, NOBODY),
        Squash::None => ("no_root_squash", NOBODY, NOBODY),
        Squash::All { uid, gid } => ("all_squash", uid, gid),
    };
    let pattern =
        |network: &ClientNetwork| if network.prefix == 0 { "*".into() } else { network.to_string() };
    let clients = share.clients.iter().map(pattern).collect::<Vec<_>>().join(", ");
    format!(
        "EXPORT {{
    Export_Id = {id}; Filesystem_Id = {id}.1; Path = {path}; Pseudo = {pseudo}; FSAL {{ Name = VFS; }}
    Squash = {squash}; Anonymous_Uid = {uid}; Anonymous_Gid = {gid}; Attr_Expiration_Time = 0;
    Access_Type = None; CLIENT {{ Clients = {clients}; Access_Type = {access}; Protocols = 4; }}
}}
"
    )
}
