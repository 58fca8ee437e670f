//! Fault injection: pauses, one-way partitions, full or lost disks; and restarting a killed node.

use crate::{Cluster, CommandOutput, DAEMONS, all_processes, run, ssi_binary, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::faults::*;

/// A handle to a node's network namespace, which would otherwise vanish with the node's last process.
pub struct NetworkNamespace {
    /// The node's number.
    pub node: u32,
    file: File,
}

impl NetworkNamespace {
    /// Runs `work` on a thread in this namespace. The sockets that it opens stay there.
    ///
    /// # Panics
    /// If the caller is not root.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            rustix::thread::move_into_link_name_space(self.file.as_fd(), None).expect("root may enter");
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join().expect("the work does not panic"))
    }
}

/// Busy loops on the host that load every core until this is dropped.
pub struct CpuLoad(Vec<Child>);

impl CpuLoad {
    /// Starts `per_core` loops for each core.
    ///
    /// # Panics
    /// If there is no shell.
    pub fn of(per_core: usize) -> CpuLoad {
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        let spin = || Command::new("sh").args(["-c", "while :; do :; done"]).stdin(Stdio::null()).spawn();
        CpuLoad((0..cores * per_core).map(|_| spin().expect("a shell")).collect())
    }
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Sends a signal to host processes, ignoring those that have exited.
pub fn signal(pids: &[i32], signal: Signal) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
        let _ = kill_process(pid, signal);
    }
}

/// A paused supervisor: a daemon that dies is not restarted until this is dropped.
pub struct PausedSupervisor {
    supervisor: Vec<i32>,
}

impl Drop for PausedSupervisor {
    fn drop(&mut self) {
        signal(&self.supervisor, Signal::CONT);
    }
}

impl Cluster {
    /// Pauses the supervisor of node `k`.
    pub fn unkept(&self, k: u32) -> PausedSupervisor {
        let supervisor = self.process(k, "ssi-keeper");
        signal(&supervisor, Signal::STOP);
        PausedSupervisor { supervisor }
    }

    /// Host pids of all processes of node `k`.
    pub fn pids(&self, k: u32) -> Vec<i32> {
        self.processes(k).into_iter().map(|(pid, _)| pid).collect()
    }

    /// Opens the network namespace of node `k`.
    ///
    /// # Panics
    /// If the node has no processes.
    pub fn network(&self, k: u32) -> NetworkNamespace {
        let pid = *self.process(k, "ssi-keeper").first().expect("the node runs");
        NetworkNamespace { node: k, file: File::open(format!("/proc/{pid}/ns/net")).expect("its network") }
    }

    /// A command in ssi-local's namespaces (the cluster's "host"), optionally in a node's network namespace.
    pub fn inside(&self, network: Option<&NetworkNamespace>) -> Command {
        use std::os::fd::AsRawFd;
        let mut enter = Command::new("nsenter");
        enter.args(["-t", &self.local_pid().to_string(), "-m", "-p", "-i"]);
        match network {
            Some(network) => {
                let (own, fd) = (std::process::id(), network.file.as_raw_fd());
                enter.arg(format!("--net=/proc/{own}/fd/{fd}"));
            }
            None => {
                enter.arg("-n");
            }
        }
        if !rustix::process::geteuid().is_root() {
            // We are already root in that user namespace, and setgroups(2) is denied there.
            enter.args(["-U", "--preserve-credentials"]);
        }
        enter.arg("--").stdin(Stdio::null());
        enter
    }

    /// Runs a shell script as [`Cluster::inside`] and returns its output.
    ///
    /// # Panics
    /// If it fails.
    pub fn inside_ok(&self, network: Option<&NetworkNamespace>, script: &str) -> String {
        let ran = self.inside_sh(network, script);
        assert_eq!(ran.code, 0, "{script}\n{}{}", ran.out, ran.err);
        ran.out
    }

    /// As [`Cluster::inside`], a shell script.
    pub fn inside_sh(&self, network: Option<&NetworkNamespace>, script: &str) -> CommandOutput {
        let mut command = self.inside(network);
        command.args(["sh", "-c", script]);
        run(command)
    }

    /// Adds an empty network namespace to the cluster's bridge, with the address of node `k`. It lasts as long as the handle or a
    /// process in it.
    ///
    /// # Panics
    /// If unshare(1) or ip(8) fails.
    pub fn plug_in(&self, k: u32) -> NetworkNamespace {
        let mut command = self.inside(None);
        command.args(["unshare", "-n", "sh", "-c", "echo $$; exec cat"]);
        let mut holder =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("nsenter starts");
        let mut pid = String::new();
        let mut said = BufReader::new(holder.stdout.take().expect("piped"));
        said.read_line(&mut pid).expect("it says its pid");
        let children = format!("/proc/{0}/task/{0}/children", holder.id());
        let host_pid = std::fs::read_to_string(children).expect("nsenter has a child");
        let file = File::open(format!("/proc/{}/ns/net", host_pid.trim())).expect("its network");
        let pid = pid.trim();
        self.inside_ok(
            None,
            &format!(
                "ip link add v{k} type veth peer name eth0 netns {pid} && ip link set v{k} master br0 up"
            ),
        );
        let network = NetworkNamespace { node: k, file };
        self.inside_ok(
            Some(&network),
            &format!("ip link set lo up && ip addr add 10.77.0.{k}/24 dev eth0 && ip link set eth0 up"),
        );
        drop(holder.stdin.take());
        holder.wait().expect("it ends with its input");
        network
    }

    /// Restarts a node whose processes have all ended, as `ssi node start` on its machine would.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start_node(&self, network: &NetworkNamespace) {
        self.start_node_of(network, &ssi_binary());
    }

    /// As [`Cluster::start_node`], from another copy of the binary.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start_node_of(&self, network: &NetworkNamespace, binary: &Path) {
        let inode = |file: std::io::Result<std::fs::Metadata>| file.map(|file| file.ino()).ok();
        let wanted = inode(network.file.metadata());
        let is_inside = |pid: i32| inode(std::fs::metadata(format!("/proc/{pid}/ns/net"))) == wanted;
        // A killed daemon holds its state directory until it has been scheduled once more.
        wait_until("the node's former daemons have ended", Duration::from_secs(60), || {
            !all_processes().iter().any(|(pid, name)| DAEMONS.contains(&name.as_str()) && is_inside(*pid))
        });
        let dir = self.node_dir(network.node);
        let mut command = self.inside(Some(network));
        command.arg(binary).args(["node", "start", "--dir"]).arg(&dir);
        let log = File::options().create(true).append(true).open(dir.join("keeper.log"));
        command.stdout(Stdio::null()).stderr(log.map_or(Stdio::null(), Stdio::from));
        let mut child = command.spawn().expect("nsenter starts");
        // nsenter opens the namespace through our descriptor, so the caller must not close that before.
        wait_until("the node is in its network", Duration::from_secs(60), || {
            is_inside(child.id().cast_signed()) || matches!(child.try_wait(), Ok(Some(_)))
        });
        self.restarted.lock().expect("no panic").push(child);
    }

    /// Adds or removes a blackhole route: the node's packets to `to` (an address or a network) are dropped, while incoming ones
    /// arrive.
    ///
    /// # Panics
    /// If ip(8) fails.
    pub fn set_deaf(&self, network: &NetworkNamespace, to: &str, deaf: bool) {
        let verb = if deaf { "add" } else { "del" };
        self.inside_ok(Some(network), &format!("ip route {verb} blackhole {to}"));
    }

    /// Kills a node, moves its state directory to a tmpfs of `kib` KiB, and restarts it.
    ///
    /// # Panics
    /// If it has not ended within `limit`, or mount(8) fails.
    pub fn onto_small_disk(&self, network: &NetworkNamespace, kib: u32, limit: Duration) {
        let k = network.node;
        self.kill_node(k);
        wait_until("all of it has ended", limit, || self.pids(k).is_empty());
        let dir = self.node_dir(k).display().to_string();
        self.inside_ok(
            None,
            &format!("cp -a {dir} {dir}.copy && mount -t tmpfs -o size={kib}k small {dir} && cp -a {dir}.copy/. {dir}/ && rm -r {dir}.copy"),
        );
        self.start_node(network);
    }

    /// Fills node `k`'s small disk completely, including the filler file's last block.
    ///
    /// # Panics
    /// If space remains.
    pub fn fill_disk(&self, k: u32) {
        let filler = self.node_dir(k).join("filler").display().to_string();
        // Replace the metadata store's reserve file first, or the store would delete it to free space.
        let store = self.node_dir(k).join("mdt").display().to_string();
        self.inside_ok(None, &format!("test ! -d {store} || ln -sf /dev/null {store}/reserve"));
        // A second name keeps the blocks of a file that the filesystem's servers delete later, so the disk stays full.
        let dir = self.node_dir(k).display().to_string();
        let fill = format!(
            "cd {dir}; cp -al -t $(mktemp -d {filler}.links.XXXXXX) mdt ost 2>/dev/null; \
             dd if=/dev/zero bs=4k 2>/dev/null >> {filler}; \
             dd if=/dev/zero bs=1 count=4096 2>/dev/null >> {filler}; df --output=avail -k . | tail -1"
        );
        wait_until("the disk is full", Duration::from_secs(30), || self.inside_ok(None, &fill).trim() == "0");
    }

    /// Removes the files that [`Cluster::fill_disk`] made.
    ///
    /// # Panics
    /// If they are not there.
    pub fn make_room(&self, k: u32) {
        self.inside_ok(None, &format!("rm -r {}*", self.node_dir(k).join("filler").display()));
    }

    /// Wipes a dead node's state directory, joins it again under its name through node `seed`, and starts it.
    ///
    /// # Panics
    /// If the join is refused.
    pub fn join_without_disk(&self, network: &NetworkNamespace, seed: u32) {
        let (k, dir) = (network.node, self.node_dir(network.node));
        let key = self.node_dir(seed).join("key").display().to_string();
        // The directory may be a mount point.
        self.inside_ok(None, &format!("umount {0} 2>/dev/null; rm -rf {0} && mkdir {0}", dir.display()));
        let mut join = self.inside(Some(network));
        join.arg(ssi_binary()).arg("--dir").arg(&dir);
        join.args(["node", "join", &format!("10.77.0.{seed}:7100"), "--cluster", "local", "--key", &key]);
        join.args(["--address", &format!("10.77.0.{k}"), "--name", &format!("node{k}")]);
        let joined = run(join);
        assert!(
            joined.code == 0 && joined.out.contains(&format!("node {k}")),
            "{}{}",
            joined.out,
            joined.err
        );
        self.start_node(network);
    }
}
