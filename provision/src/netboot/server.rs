//! The boot server: runs dnsmasq, keeps its list of machines current, and answers on our two ports.

use super::files::{self, CONFIG, DIRECTORY, HOSTS, PUBLIC};
use super::{ADMISSION_PORT, HTTP_PORT, Netboot, Refusal, admission, http};
use crate::error::{Error, step};
use crate::{Client, system};
use rustix::process::{Pid, Signal};
use service::task::spawn_blocking;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For each peer and port, so that one machine's users cannot keep other machines from booting.
const CONNECTIONS_MAX: usize = 4;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(900);

/// Serves the files in the state directory on `interface`, which must have the node's `address`, until a signal ends it.
pub fn serve(client: &Client, state: &Path, address: IpAddr, interface: &str) -> Result<(), Error> {
    system::require_root()?;
    let (directory, (own, _)) = (state.join(DIRECTORY), files::interface(address)?);
    if own != interface {
        return Err(Refusal::OtherInterface(own).into());
    } else if !directory.join(CONFIG).exists() {
        return Err(Refusal::NoFiles.into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(step("start a runtime"))?;
    let result = runtime.block_on(run(client, &directory, address, interface));
    runtime.shutdown_background();
    result
}

async fn run(client: &Client, directory: &Path, address: IpAddr, interface: &str) -> Result<(), Error> {
    let listen = async |port| {
        TcpListener::bind((address, port)).await.map_err(step("listen on TCP ports 710 and 711"))
    };
    let (downloads, admissions) = (listen(HTTP_PORT).await?, listen(ADMISSION_PORT).await?);
    let catch = |kind| signal(kind).map_err(step("catch signals"));
    let mut signals =
        [catch(SignalKind::terminate())?, catch(SignalKind::interrupt())?, catch(SignalKind::hangup())?];
    write_hosts(client, &directory.join(HOSTS))?;
    let mut dnsmasq = tokio::process::Command::new(system::program("dnsmasq")?);
    dnsmasq.args(["--keep-in-foreground", "--log-facility=-", "--pid-file=", "--interface", interface]);
    dnsmasq.arg(format!("--conf-file={}", directory.join(CONFIG).display()));
    let mut dnsmasq = dnsmasq.kill_on_drop(true).spawn().map_err(step("start dnsmasq"))?;
    let pid = dnsmasq.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let admit = |mut stream: TcpStream, peer| {
        let client = client.clone();
        async move {
            let reply = spawn_blocking(move || admission::decide(&client, peer)).await;
            let _ = stream.write_all(&reply.unwrap_or_default()).await;
        }
    };
    tokio::select! {
        biased;
        _ = futures_util::future::select_all(signals.iter_mut().map(|each| Box::pin(each.recv()))) => {}
        status = dnsmasq.wait() => return Err(Error::Program("dnsmasq".into(), status.map_err(step("wait for dnsmasq"))?)),
        () = accept(downloads, |stream, _| http::serve(stream, directory.join(PUBLIC))) => {}
        () = accept(admissions, admit) => {}
        () = follow_machines(client, directory.join(HOSTS), pid) => {}
    }
    dnsmasq.kill().await.map_err(step("stop dnsmasq"))
}

async fn accept<Serving: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    handler: impl Fn(TcpStream, SocketAddr) -> Serving,
) {
    let mut peers = BTreeMap::<IpAddr, Arc<()>>::new();
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        peers.retain(|_, slots| Arc::strong_count(slots) > 1);
        let slots = peers.entry(peer.ip()).or_default();
        if Arc::strong_count(slots) <= CONNECTIONS_MAX {
            let (slot, serving) = (slots.clone(), handler(stream, peer));
            service::task::spawn(async move {
                let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
                drop(slot);
            });
        }
    }
}

/// True if the file has changed. It stays as it is while the node does not know the machines.
fn write_hosts(client: &Client, path: &Path) -> Result<bool, Error> {
    let Ok(Netboot { machines, network: Some(_), .. }) = client.cached() else { return Ok(false) };
    let text: String = machines.iter().map(|own| format!("{},id:*,{}\n", own.mac(), own.address())).collect();
    if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(false);
    }
    system::write(path, text.as_bytes(), 0o644).map(|()| true)
}

async fn follow_machines(client: &Client, path: PathBuf, dnsmasq: Option<Pid>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (client, path) = (client.clone(), path.clone());
        match spawn_blocking(move || write_hosts(&client, &path)).await {
            Ok(Ok(true)) => {
                dnsmasq.into_iter().for_each(|pid| _ = rustix::process::kill_process(pid, Signal::HUP))
            }
            Ok(Err(error)) => tracing::warn!("{error}"),
            _ => {}
        }
    }
}
