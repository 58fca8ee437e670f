//! An NFS client outside a cluster, and the server for its nodes.

use crate::faults::NetworkNamespace;
use crate::{Cluster, quoted, time_limit, unpacked};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// A shell command that makes nfs-ganesha appear installed in its mount namespace; `None` if there is none.
pub fn provide_server() -> Option<String> {
    let unpacked = unpacked("ganesha/usr");
    match unpacked.exists() {
        true => Some(format!("mount -t overlay -o lowerdir={}:/usr overlay /usr", quoted(unpacked))),
        false => Path::new("/usr/bin/ganesha.nfsd").exists().then(|| "true".into()),
    }
}

/// A Python interpreter with the binding of libnfs in `nfs/client.py`. It ends with its cluster.
pub struct Workstation {
    python: Child,
    replies: Receiver<String>,
}

impl Workstation {
    /// Starts it on the machine with this network.
    pub fn start(cluster: &Cluster, network: &NetworkNamespace) -> Workstation {
        let mut command = cluster.inside(Some(network));
        command.args(["/usr/bin/python3", "-Suc", include_str!("nfs/client.py")]);
        let mut python =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("nsenter starts");
        let (output, (sender, replies)) = (BufReader::new(python.stdout.take().expect("piped")), channel());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let mut workstation = Workstation { python, replies };
        workstation.run("pass");
        workstation
    }

    /// Runs statements. Returns the value of the last if that is an expression, or the name of the NFS error.
    #[track_caller]
    pub fn ask(&mut self, code: &str) -> String {
        writeln!(self.python.stdin.as_ref().expect("piped"), "{code:?}").expect("the client runs");
        self.replies.recv_timeout(time_limit(REPLY_TIMEOUT)).expect(code)
    }

    /// Runs statements that must succeed.
    #[track_caller]
    pub fn run(&mut self, code: &str) {
        assert_eq!(self.ask(&format!("{code}\n'done'")), "done", "{code}");
    }
}
