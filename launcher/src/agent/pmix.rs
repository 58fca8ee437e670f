//! The PMIx server of one node, started on demand.
//!
//! Nobody can tell in advance whether a script will run an Open MPI program, and loading OpenPMIx takes longer than most
//! launches. So ranks get the address of a loopback port of ours. The first connection starts the real server, and all
//! connections are relayed to it.

mod exchanges;
mod ffi;
mod group;
mod namespace;
mod types;
mod upcalls;

pub use types::NOT_SUPPORTED;
pub use upcalls::Upcall;

use super::{Error, descendants};
use crate::binding::Locality;
use crate::naming;
use crate::peer::tcp_peer_uid;
use crate::protocol::{LaunchPlan, Modex, WorldSize};
use exchanges::PendingOperations;
use ffi::Library;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tempfile::TempDir;
use types::{Proc, Value};

/// The node's PMIx server, and the loopback port that starts it on demand.
pub struct PmixServer {
    listener: TcpListener,
    /// The connection that waits for the server to start.
    first: Option<TcpStream>,
    /// The directory for the files of the PMIx server and the MPI library. Removed when the agent ends.
    directory: TempDir,
    namespace: String,
    node: u32,
    localities: Vec<Locality>,
    library: Option<Library>,
    /// The sizes of the job's other worlds, kept until the server starts.
    others: Vec<WorldSize>,
    /// Other nodes' requests for the data of local ranks, queued until the server starts.
    early_fetches: Vec<Modex>,
    pub exchanges: PendingOperations,
}

impl PmixServer {
    pub fn listen(plan: &LaunchPlan, node: u32, localities: Vec<Locality>) -> Result<PmixServer, Error> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        // All ranks may connect while the library loads.
        rustix::net::listen(&listener, libc::SOMAXCONN)?;
        listener.set_nonblocking(true)?;
        let mut builder = tempfile::Builder::new();
        builder.prefix("ssi-job-").permissions(PermissionsExt::from_mode(0o700));
        let directory = builder.tempdir_in("/dev/shm").or_else(|_| builder.tempdir())?;
        Ok(PmixServer {
            listener,
            first: None,
            directory,
            namespace: naming::namespace(plan.job, plan.world),
            node,
            localities,
            library: None,
            others: plan.others.clone(),
            early_fetches: Vec::new(),
            exchanges: PendingOperations::new(plan.job, plan.world, node),
        })
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// What `PMIx_server_setup_fork` would set, with our port in place of the server's.
    pub fn environment(&self, plan: &LaunchPlan) -> Result<Vec<String>, Error> {
        let uri = format!("{}-agent.{};tcp4://{}", self.namespace, self.node, self.listener.local_addr()?);
        let mut env = vec![
            format!("PMIX_NAMESPACE={}", self.namespace),
            format!("PMIX_HOSTNAME={}", plan.nodes[self.node as usize].name),
            format!("PMIX_SERVER_TMPDIR={}", self.directory().display()),
            "PMIX_SECURITY_MODE=native".into(),
            "PMIX_GDS_MODULE=hash".into(),
            "PMIX_BFROP_BUFFER_TYPE=PMIX_BFROP_BUFFER_NON_DESC".into(),
        ];
        env.extend(["2", "21", "3", "4", "41"].map(|version| format!("PMIX_SERVER_URI{version}={uri}")));
        Ok(env)
    }

    /// Readable when there is work for [`PmixServer::accept`] or [`PmixServer::upcalls`].
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.library.as_ref().map_or(self.listener.as_fd(), |library| library.inbox.fd())
    }

    /// Starts the server if the job's user has connected.
    pub fn accept(&mut self, plan: &LaunchPlan) -> Result<(), Error> {
        if self.library.is_none()
            && let Ok((stream, _)) = self.listener.accept()
            && tcp_peer_uid(&stream) == Some(rustix::process::geteuid().as_raw())
        {
            self.first = Some(stream);
            self.start(plan)?;
        }
        Ok(())
    }

    fn start(&mut self, plan: &LaunchPlan) -> Result<(), Error> {
        let directory = self.directory().display().to_string();
        let library = Library::start(
            &library_name(),
            &[
                (c"pmix.srv.nspace", Value::Text(format!("{}-agent", self.namespace))),
                (c"pmix.srv.rank", Value::Rank(self.node)),
                (c"pmix.hname", Value::Text(plan.nodes[self.node as usize].name.clone())),
                (c"pmix.srvr.tmpdir", Value::Text(directory.clone())),
                (c"pmix.sys.tmpdir", Value::Text(directory.clone())),
                (c"pmix.srvr.share", Value::Flag(true)),
            ],
        )?;
        let ranks = plan.ranks_of(self.node);
        if self.localities.is_empty() {
            self.localities = crate::binding::Topology::unbound_localities(socket_count(), ranks.len());
        }
        let description = namespace::describe(plan, self.node, &directory, &self.localities);
        library.register(&self.namespace, &description, &ranks)?;
        let server = library.address(&Proc::new(&self.namespace, ranks[0]))?;
        self.library = Some(library);
        std::mem::take(&mut self.others).into_iter().try_for_each(|world| self.add_world(plan, world))?;
        std::mem::take(&mut self.early_fetches)
            .into_iter()
            .try_for_each(|request| self.serve_fetch(request))?;
        Ok(relay(self.listener.try_clone()?, self.first.take(), server)?)
    }

    pub fn upcalls(&self) -> Vec<Upcall> {
        self.library.as_ref().map(|library| library.inbox.take()).unwrap_or_default()
    }

    pub fn add_world(&mut self, plan: &LaunchPlan, world: WorldSize) -> Result<(), Error> {
        let Some(library) = &self.library else {
            self.others.push(world);
            return Ok(());
        };
        library.register(&naming::namespace(plan.job, world.world), &namespace::describe_other(world), &[])
    }

    pub fn remove_world(&mut self, plan: &LaunchPlan, world: u32) -> Result<(), Error> {
        self.others.retain(|other| other.world != world);
        let library = self.library.as_ref().filter(|_| world != plan.world);
        library.map_or(Ok(()), |library| library.deregister(&naming::namespace(plan.job, world)))
    }

    /// Another node wants the data of a local rank; the result comes as [`Upcall::Fetched`].
    pub fn serve_fetch(&mut self, request: Modex) -> Result<(), Error> {
        let Some(library) = &self.library else {
            self.early_fetches.push(request);
            return Ok(());
        };
        library.fetch(&self.namespace, request)
    }
}

/// The number of this machine's sockets. hwloc would examine every processor and its caches for that.
fn socket_count() -> u32 {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let ids = cpus.filter_map(|cpu| std::fs::read(cpu.path().join("topology/physical_package_id")).ok());
    std::collections::BTreeSet::from_iter(ids).len().max(1) as u32
}

/// True if this file is OpenPMIx 4.1 or later.
fn is_recent_library(path: &Path) -> bool {
    const SINCE_4: &[u8] = b"PMIx_Group_construct\0";
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some((stem, version)) = name.split_once(".so.2") else { return false };
    match version.split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok()) {
        // A wheel may add a hash to the name.
        _ if stem != "libpmix" && !stem.starts_with("libpmix-") => false,
        // The minor version of the soname is 5 in OpenPMIx 4.1.
        Some(minor) => minor >= 5,
        // Wheels cannot hold links, so there the file itself has the short name.
        None => std::fs::read(path).is_ok_and(|bytes| bytes.windows(SINCE_4.len()).any(|own| own == SINCE_4)),
    }
}

/// The library that the user names, else the one that the ranks have loaded, else the system's. Open MPI often brings its
/// own, and groups work only between clients and servers of one version.
fn library_name() -> OsString {
    let of_ranks = || descendants::mapped_file(is_recent_library).map(OsString::from);
    std::env::var_os("SSI_PMIX_LIBRARY").or_else(of_ranks).unwrap_or_else(|| "libpmix.so.2".into())
}

/// Relays `first` and every later connection to `server`, on a thread.
fn relay(listener: TcpListener, first: Option<TcpStream>, server: SocketAddr) -> std::io::Result<()> {
    let copy = move |mut rank: tokio::net::TcpStream| async move {
        let mut server = tokio::net::TcpStream::connect(server).await?;
        rank.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::io::copy_bidirectional(&mut rank, &mut server).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let context = runtime.enter();
    if let Some(first) = first {
        first.set_nonblocking(true)?;
        runtime.spawn(copy(tokio::net::TcpStream::from_std(first)?));
    }
    let listener = tokio::net::TcpListener::from_std(listener)?;
    drop(context);
    let accept = async move {
        while let Ok((rank, _)) = listener.accept().await {
            service::task::spawn(copy(rank));
        }
        // Out of descriptors: later ranks must fail, not wait.
        let _ = rustix::net::shutdown(&listener, rustix::net::Shutdown::Both);
    };
    std::thread::Builder::new().spawn(move || runtime.block_on(accept)).map(drop)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_library_of_a_wheel_is_recognised() {
        let directory = tempfile::tempdir().unwrap();
        for (name, content, wanted) in [
            ("libpmix.so.2", "PMIx_Init\0PMIx_Group_construct\0", true),
            ("libpmix.so.2", "PMIx_Init\0", false),
            ("libpmix-5ab1.so.2.13.8", "", true),
            ("libpmix.so.2.2.35", "", false),
            ("libpmix_mca.so.2.5.0", "", false),
        ] {
            let path = directory.path().join(name);
            std::fs::write(&path, content).unwrap();
            assert_eq!(super::is_recent_library(&path), wanted, "{name}");
        }
    }
}
