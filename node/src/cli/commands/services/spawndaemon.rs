//! OpenSSI's `spawndaemon`, as a front end of `ssi service`.

use super::options::Options;
use super::waiting::Wait;
use super::{List, Names, define, file, list};
use crate::cli::commands::CommandResult;
use crate::error::ServicesError;
use crate::note;
use admin::SocketPaths;
use clap::{ArgGroup, Args};
use keepalive::wire::Action;
use std::path::{Path, PathBuf};

const CONFIGURATIONS: &str = "/etc/spawndaemon.d";
const SCRIPTS: &str = "/etc/keepalive.d";
const FORMAT: &str =
    "GROUP:PROGRAM:ARGUMENTS:TERMWAIT:UID:GID:MAX_ERRORS:PROBATION:MINRESPAWN:STARTUP_SCRIPT";

/// Arguments of `spawndaemon`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").required(true))]
pub struct Spawndaemon {
    /// Register the program of a process configuration file, in /etc/spawndaemon.d unless the path is absolute.
    #[arg(short = 'r', value_name = "FILE", group = "action")]
    register: Option<PathBuf>,
    /// The node to run on.
    #[arg(short = 'F', value_name = "NODE", requires = "register")]
    favored: Option<String>,
    /// A node to run on if the earlier ones are down; may be repeated.
    #[arg(short = 'B', value_name = "NODE", requires = "favored")]
    backup: Vec<String>,
    /// List the services.
    #[arg(short = 'L', group = "action")]
    list: bool,
    /// With -k: remove the service of this program.
    #[arg(short = 'd', value_name = "PROGRAM", group = "action", requires = "kill")]
    remove: Option<String>,
    /// Stop the program that -d removes.
    #[arg(short = 'k', requires = "remove")]
    kill: bool,
}

/// A program's service has its file name.
fn service_name(program: &str) -> String {
    program.rsplit('/').next().unwrap_or_default().into()
}

/// The service's name and options, and a warning for each field of the file that has no counterpart.
fn parse(text: &str) -> Result<(String, Options, Vec<&'static str>), String> {
    let lines: Vec<&str> =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let fields: Vec<&str> = lines.iter().flat_map(|line| line.split(':')).map(str::trim).collect();
    let field = |index: usize| fields.get(index).copied().filter(|field| !field.is_empty());
    let program = field(1).filter(|program| lines.len() == 1 && program.starts_with('/'));
    let program =
        program.ok_or_else(|| format!("expected one line {FORMAT}, with the program's full path"))?;
    let command = match field(9) {
        Some(script) => vec![Path::new(SCRIPTS).join(script).display().to_string()],
        None => [program]
            .into_iter()
            .chain(field(2).unwrap_or_default().split_whitespace())
            .map(str::to_owned)
            .collect(),
    };
    let is_caller = |user: &&str| crate::sys::user_id(user) == Some(rustix::process::geteuid().as_raw());
    let user = field(4).filter(|user| !is_caller(user)).map(str::to_owned);
    let options = Options { command, user, stop_timeout: field(3).map(str::to_owned), ..Options::default() };
    let has_others = (6..fields.len()).any(|index| index != 9 && field(index).is_some());
    let warnings = [
        field(0).map(|_| "the group of daemons is ignored: each is restarted by itself"),
        field(5).map(|_| "the GID is ignored: the program runs with the groups of its user"),
        has_others.then_some("error limits and scripts other than the startup script are ignored"),
    ];
    Ok((service_name(program), options, warnings.into_iter().flatten().collect()))
}

/// Fails if the service of this name runs a program of the same name from another directory.
fn check_program(sockets: &SocketPaths, program: &str) -> Result<(), crate::Error> {
    let name = service_name(program);
    let definition =
        list(sockets, std::slice::from_ref(&name))?.services.pop().and_then(|service| service.definition);
    let is_other = |runs: &String| {
        program != name && runs != program && service_name(runs) == name && !runs.starts_with(SCRIPTS)
    };
    match definition.map(|definition| definition.program.executable()).filter(is_other) {
        Some(runs) => Err(ServicesError::OtherProgram { name, runs, program: program.into() }.into()),
        None => Ok(()),
    }
}

impl Spawndaemon {
    /// Registers, lists or removes.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        if let Some(program) = self.remove {
            check_program(&sockets, &program)?;
            return Names { names: vec![service_name(&program)], wait: Wait::default() }
                .run(&sockets, Action::Remove);
        }
        let Some(path) = self.register.map(|file| Path::new(CONFIGURATIONS).join(file)) else {
            return List::default().run(dir);
        };
        let parsed = parse(&file::read_text(&path)?);
        let (name, options, warnings) = parsed.map_err(|why| ServicesError::File { path, why })?;
        for warning in warnings {
            note!("spawndaemon: {warning}");
        }
        let options = Options { nodes: self.favored.into_iter().chain(self.backup).collect(), ..options };
        define(&sockets, [(name, options)].into(), false, Wait::default())
    }
}
