//! `ssi-rsh`: `onnode` with the command line of rsh, for the launchers of MPI libraries.

use crate::cli::commands::CommandResult;
use crate::cli::commands::process::onnode::Onnode;
use crate::client::view;
use admin::SocketPaths;
use clap::Args;
use launcher::hosts::Resolver;
use std::ffi::OsString;
use std::path::Path;

/// The command's own name.
pub const NAME: &str = crate::programs::RSH;

/// Stands in for sshd: a signal for us ends only this parent, and the command notices that or its closed streams. GNU
/// parallel's remote wrapper relies on it, and would die of the signal without ending its task.
const PARENT: &str = r#"setsid /bin/sh -c "$0"; exit $?"#;

/// The settings of ssh that concern only its connection, its authentication and its messages.
const HARMLESS: &str = "AddressFamily BatchMode CheckHostIP ClearAllForwardings Compression ConnectionAttempts \
    ConnectTimeout ControlMaster ControlPath ControlPersist ExitOnForwardFailure GlobalKnownHostsFile \
    GSSAPIAuthentication IdentitiesOnly IdentityFile KbdInteractiveAuthentication LogLevel NumberOfPasswordPrompts \
    PasswordAuthentication PreferredAuthentications PubkeyAuthentication ServerAliveCountMax ServerAliveInterval \
    StrictHostKeyChecking TCPKeepAlive UserKnownHostsFile";
/// The settings that are harmless when they are switched off.
const HARMLESS_IF_OFF: &str = "ForwardAgent ForwardX11 PermitLocalCommand RemoteCommand RequestTTY";

fn harmless_setting(text: &str) -> Result<(), &'static str> {
    let (key, value) = text.split_once(['=', ' ']).unwrap_or((text, ""));
    let is_in = |list: &str, word: &str| list.split(' ').any(|own| own.eq_ignore_ascii_case(word));
    let is_harmless = is_in(HARMLESS, key) || is_in(HARMLESS_IF_OFF, key) && is_in("no none", value.trim());
    is_harmless.then_some(()).ok_or("only settings of ssh's connection and authentication can be ignored")
}

fn own_user(name: &str) -> Result<(), &'static str> {
    let is_own = crate::sys::user_id(name) == Some(rustix::process::geteuid().as_raw());
    is_own.then_some(()).ok_or("the command can run only as yourself")
}

fn host(text: &str) -> Result<String, &'static str> {
    text.rsplit_once('@').map_or(Ok(text.into()), |(user, host)| own_user(user).map(|()| host.into()))
}

/// Run a shell command line on a node, as rsh does.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub struct Rsh {
    /// Do not read standard input.
    #[arg(short)]
    no_input: bool,
    /// Ignored, like ssh's -q, -T, -a, -k, -v, -C, -4 and -6.
    #[arg(short, short_aliases = ['q', 'T', 'a', 'k', 'v', 'C', '4', '6'], action = clap::ArgAction::Count)]
    x: u8,
    /// A setting of ssh's connection or authentication, which is ignored.
    #[arg(short = 'o', value_name = "KEY=VALUE", value_parser = harmless_setting)]
    _settings: Vec<()>,
    /// ssh's key, or with -p its port and with -c its cipher; all are ignored.
    #[arg(short = 'i', short_aliases = ['p', 'c'], value_name = "VALUE")]
    _connection: Vec<OsString>,
    /// Your own user name.
    #[arg(short = 'l', value_name = "USER", value_parser = own_user)]
    _user: Option<()>,
    /// The node's name or address, which may follow your own user name and @.
    #[arg(value_parser = host)]
    host: String,
    /// Words that are joined and given to /bin/sh.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

impl Rsh {
    /// Runs the command line with /bin/sh on the node.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (table, local) = view(&SocketPaths::find(dir)?)?;
        let node = Resolver::new(&table, base::NodeId(local)).list("host", &self.host)?[0].node;
        let line = [&node.to_string(), "/bin/sh", "-c", PARENT].map(OsString::from);
        let line = line.into_iter().chain([self.command.join(" ".as_ref())]).collect();
        Onnode { pin: false, no_input: self.no_input, pid: None, line }.run(dir)
    }
}
