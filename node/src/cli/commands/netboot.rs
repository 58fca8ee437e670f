//! `ssi netboot`: diskless nodes that boot from the network.

use super::cluster::NodeOptions;
use super::{CommandResult, print_json, print_table};
use crate::config::{NodeConfig, PID_REGION, StateDir};
use crate::setup::doctor::Finding;
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::{Node, View};
use clap::{Args, Subcommand, ValueEnum};
use provision::Client;
use provision::netboot::{self, Image, Mac, MachineState, Netboot as Machines, Refusal};
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The subcommands of `ssi netboot`.
#[derive(Debug, Subcommand)]
pub enum Netboot {
    /// Write or update the boot image, and the files for dnsmasq and iPXE. It starts nothing.
    Init(Init),
    /// Run DHCP, TFTP and HTTP servers for the admitted machines, in the foreground.
    Serve {
        /// The interface to the cluster's network.
        #[arg(long)]
        interface: String,
    },
    /// List the machines that `ssi addnode --mac` has admitted.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Keep a machine from booting and joining again. `ssi rmnode` does that too.
    Remove {
        /// Its name or MAC address.
        machine: String,
    },
    /// (internal) Join the cluster from a boot image.
    #[command(hide = true)]
    Join(Box<Join>),
}

/// Arguments of `ssi netboot init`.
#[derive(Debug, Args)]
pub struct Init {
    /// ROOT/boot/vmlinuz-VERSION, with its modules in ROOT/lib/modules [default: the running kernel].
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Include and load only these kernel modules [default: all Ethernet drivers, loaded as needed].
    #[arg(long = "module", value_name = "NAME", value_delimiter = ',')]
    modules: Vec<String>,
    /// Add a file or directory of this host, such as firmware; may be repeated. Everybody can read it.
    #[arg(long = "include", value_name = "PATH")]
    included: Vec<PathBuf>,
    /// More for the kernel's command line, such as console=ttyS0.
    #[arg(long, value_name = "TEXT")]
    append: Option<String>,
    /// The machines' default route [default: none].
    #[arg(long, value_name = "ADDRESS")]
    gateway: Option<Ipv4Addr>,
    /// The directory of iPXE's loaders.
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/ipxe")]
    ipxe: PathBuf,
}

/// Arguments of `ssi netboot join`.
#[derive(Debug, Args)]
pub struct Join {
    /// The boot server.
    #[arg(long)]
    server: IpAddr,
    /// The mount point of the cluster's filesystem.
    #[arg(long, default_value = "/ssi")]
    mount: PathBuf,
    #[command(flatten)]
    machine: NodeOptions,
}

impl Netboot {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let client = || SocketPaths::find(dir).map(Client);
        match self {
            Netboot::Init(init) => init.run(&client()?)?,
            Netboot::Serve { interface } => {
                let state = state_of(&client()?)?;
                crate::daemon::start_logging();
                netboot::serve(&client()?, &state.0, state.load()?.address, &interface)?;
            }
            Netboot::List { json } => return list(&client()?, json),
            Netboot::Remove { machine } => {
                let view = client()?.view()?;
                client()?.update(|all: &mut Machines| Ok(all.remove(&machine, &view)?))?;
            }
            Netboot::Join(join) => join.run(&StateDir::chosen(dir)?)?,
        }
        Ok(0)
    }
}

fn state_of(client: &Client) -> Result<StateDir, Error> {
    if client.0.in_view {
        return Err(provision::Error::Netboot(Refusal::InView).into());
    }
    StateDir::chosen(client.0.run_dir.parent())
}

impl Init {
    fn run(self, client: &Client) -> Result<(), Error> {
        let (Init { kernel, modules, included, append, gateway, ipxe }, state) = (self, state_of(client)?);
        let (config, ssi) =
            (state.load()?, std::env::current_exe().map_err(Error::step("find the ssi binary"))?);
        let running =
            || format!("/boot/vmlinuz-{}", rustix::system::uname().release().to_string_lossy()).into();
        let security = config.security.to_possible_value().expect("no value is skipped");
        let mut join_options = vec![
            format!("--port={}", config.port),
            format!("--security={}", security.get_name()),
            format!("--mount={}", config.mount.display()),
        ];
        join_options.extend((!config.encrypted_rdma).then(|| "--no-encrypted-rdma".to_owned()));
        let image = Image {
            kernel: kernel.unwrap_or_else(running),
            append: append.unwrap_or_default(),
            programs: crate::programs::beside(&ssi).into_iter().chain([ssi]).collect(),
            join_options,
            modules,
            included,
            gateway,
            ipxe,
        };
        let directory = netboot::init(client, &state.0, config.address, &image)?;
        say!(
            "the boot files are in {}; `ssi netboot serve --interface NAME` serves them",
            directory.display()
        )?;
        crate::setup::doctor::warn(&check(&client.get()?, &client.view()?));
        Ok(())
    }
}

impl Join {
    fn run(self, state: &StateDir) -> Result<(), Error> {
        let admission = netboot::admission::request(self.server, self.machine.address)?;
        let token = membership::token::Token::parse(&admission.token)?;
        let config = self.machine.config(&token.cluster, 1, PID_REGION);
        let config = NodeConfig { name: admission.name, storage: Some(false), mount: self.mount, ..config };
        let diskless = membership::Property { key: membership::Node::DISKLESS.into(), value: admission.mac };
        say!(
            "this machine is node {}",
            crate::setup::join_with_token(state, config, vec![diskless], &token, JOIN_TIMEOUT)?
        )
    }
}

/// Runs `ssi addnode --mac`.
pub(super) fn admit(
    client: &Client,
    mac: Mac,
    name: Option<&str>,
    address: Option<Ipv4Addr>,
    as_json: bool,
) -> CommandResult {
    let view = client.view()?;
    let machine = client.update(|all: &mut Machines| Ok(all.add(mac, name, address, &view)?))?;
    let (name, address) = (machine.name(&view), machine.address());
    if !provision::root::is_announced(&view) {
        note!("ssi: warning: without a shared root it will have only busybox; see `ssi root`");
    }
    if as_json {
        return print_json(&json!({"name": name, "mac": mac.to_string(), "address": address}));
    }
    say!("{mac} may join as {name}, at {address}; boot it from the network").map(|()| 0)
}

/// Keeps a diskless node that is being removed from joining as a new one.
pub(super) fn withdraw(sockets: &SocketPaths, view: &View, node: &Node) -> Result<(), Error> {
    if let Some(mac) = node.info.iter().find(|property| property.key == membership::Node::DISKLESS) {
        Client(sockets.clone()).update(|all: &mut Machines| Ok(all.remove(&mac.value, view).is_ok()))?;
    }
    Ok(())
}

fn list(client: &Client, as_json: bool) -> CommandResult {
    let (all, view, mut rows, mut objects) =
        (client.get::<Machines>()?, client.view()?, Vec::new(), Vec::new());
    for machine in &all.machines {
        let (name, mac, address) =
            (machine.name(&view), machine.mac().to_string(), machine.address().to_string());
        let (node, state) = (
            machine.node(&view).map(|node| node.id),
            format!("{:?}", all.state(machine, &view)).to_lowercase(),
        );
        objects.push(json!({"name": name, "node": node, "mac": mac, "address": address, "state": state}));
        rows.push(vec![name.into(), node.map_or("-".into(), |id| id.to_string()), mac, address, state]);
    }
    if as_json {
        return print_json(&objects.into());
    }
    print_table(&["NAME", "NODE", "MAC", "ADDRESS", "STATE"], &rows).map(|()| 0)
}

/// The checks of `ssi doctor`.
pub(super) fn findings(client: &Client) -> Vec<Finding> {
    client.cached().and_then(|all| Ok(check(&all, &client.view()?))).unwrap_or_default()
}

fn check(all: &Machines, view: &View) -> Vec<Finding> {
    const CHECK: &str = "netboot";
    let outdated = all.machines.iter().filter(|machine| all.state(machine, view) == MachineState::Outdated);
    match &outdated.map(|machine| machine.name(view)).collect::<Vec<_>>()[..] {
        _ if all.machines.is_empty() => Vec::new(),
        [] => vec![Finding::ok(CHECK, "no running node has an old boot image")],
        names => {
            let detail = format!("an old boot image runs on {}", names.join(", "));
            vec![Finding::warning(CHECK, detail, "reboot each: `ssi shell --node NAME ssi node stop`")]
        }
    }
}
