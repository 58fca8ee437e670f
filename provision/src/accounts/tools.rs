//! Changes the cluster's accounts with useradd(8) and its kin.
//!
//! Invariant: a home is touched only after the change is checked and committed. So a tool first runs without its options for homes,
//! which can also be repeated if another command was faster.

use super::local;
use super::machines::Machines;
use super::record::FILES;
use super::{Accounts, Invocation, Refusal, Tool, private_etc};
use crate::error::{Error, at, step};
use crate::wire::Topic;
use crate::{Client, system};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Nothing can exist below this. It keeps usermod from changing the owner of a home, for which there is no option.
const NOWHERE: &str = "/dev/null";

fn check_enabled(accounts: &Accounts) -> Result<(), Refusal> {
    if accounts.is_enabled { Ok(()) } else { Err(Refusal::Disabled) }
}

struct Change<'a> {
    client: &'a Client,
    call: &'a Invocation,
    machines: Machines,
    homes: PathBuf,
    is_interrupted: Arc<AtomicBool>,
}

/// Runs a tool, and commits what it has changed. Returns its exit status, and where machines' own files override the change.
/// The caller must be in a node view if the call [touches a home](Invocation::touches_home).
pub fn run_tool(client: &Client, call: &Invocation) -> Result<(ExitStatus, Vec<String>), Error> {
    system::require_root()?;
    check_enabled(&client.get()?)?;
    // The private /etc must not stay behind.
    let is_interrupted = system::catch_interrupt()?;
    let (machines, homes) = (Machines::ask(client)?, client.mount_point()?.join("home"));
    let change = Change { client, call, machines, homes, is_interrupted };
    let old = client.get()?;
    let status = if call.tool.reads_input() {
        change.check_subject(&old)?;
        change.run_and_merge(&old, &old)?
    } else {
        change.run_in_two_steps()?
    };
    let named = call.name.as_deref().filter(|_| status.success());
    Ok((status, change.machines.overrides(&old, &client.get()?, named)))
}

impl Change<'_> {
    fn run_in_two_steps(&self) -> Result<ExitStatus, Error> {
        let (output, old, new) = self.client.update(|current: &mut Accounts| {
            self.check_subject(current)?;
            self.check_idle(current)?;
            let mut old = current.clone();
            if let Some(name) = self.call.new_user().filter(|name| !old.users.contains_key(*name)) {
                old.forget_member(name);
            }
            let (output, new) = self.run_without_homes(&old)?;
            if output.status.success() {
                self.check_homes(&old, &new)?;
                if self.is_interrupted.load(Ordering::Relaxed) {
                    return Err(step("change the accounts")(ErrorKind::Interrupted));
                }
                *current = new.clone();
            }
            Ok((output, old, new))
        })?;
        if output.status.success() && self.call.touches_home() {
            return self.run_and_merge(&old, &new);
        }
        let _ = std::io::stdout().write_all(&output.stdout).and(std::io::stderr().write_all(&output.stderr));
        Ok(output.status)
    }

    fn run(&self, call: &Invocation, old: &Accounts, is_quiet: bool) -> Result<(Output, Accounts), Error> {
        let before = old.with_stand_ins(self.machines.accounts());
        let (output, after) = private_etc::run(call, &before, &self.homes, is_quiet)?;
        Ok((output, old.edited(&before, after)?))
    }

    fn run_without_homes(&self, old: &Accounts) -> Result<(Output, Accounts), Error> {
        let (output, new) = match self.call.tool {
            _ if !self.call.touches_home() => self.run(self.call, old, true)?,
            Tool::Useradd => self.run(&self.call.without(&["-m", "-k"]).with("-M", None), old, true)?,
            Tool::Userdel => self.run(&self.call.without(&["-r"]), old, true)?,
            _ => {
                let mut homeless = old.clone();
                homeless.users.values_mut().for_each(|user| user.home.insert_str(0, NOWHERE));
                let call = match self.call.value("-d") {
                    Some(home) => self.call.without(&["-m"]).with("-d", Some([NOWHERE, home].concat())),
                    None => self.call.clone(),
                };
                let (output, mut new) = self.run(&call, &homeless, true)?;
                new.users.values_mut().for_each(|user| user.home = user.home.replacen(NOWHERE, "", 1));
                (output, new)
            }
        };
        new.check()?;
        self.machines.check_ids(old, &new)?;
        let mut added = new.users.keys().filter(|name| !old.users.contains_key(*name));
        added.try_for_each(|name| self.machines.check_unlisted(name))?;
        Ok((output, new))
    }

    /// Runs the whole command on `old`, and commits how its result differs from `committed`. A tool can fail after its change.
    fn run_and_merge(&self, old: &Accounts, committed: &Accounts) -> Result<ExitStatus, Error> {
        let (output, new) = self.run(self.call, old, false)?;
        self.client.update(|current: &mut Accounts| match current.merge(committed, &new) {
            true => Ok(current.check().map(|()| output.status)?),
            false => Err(Error::Conflict),
        })
    }

    /// Of a machine's own account, only the memberships that the cluster keeps can change.
    fn check_subject(&self, accounts: &Accounts) -> Result<(), Refusal> {
        let call = self.call;
        let Some(name) = call.name.as_deref().or((call.tool == Tool::Passwd).then_some("root")) else {
            return Ok(());
        };
        let is_only = |mode, list| call.has(&[mode]) && call.without(&[mode, list]).options.is_empty();
        let mut groups = call.value("-G").unwrap_or_default().split(',');
        let is_member = groups.all(|group| accounts.memberships().any(|own| own == (name, group)));
        let is_local = match call.tool {
            Tool::Useradd | Tool::Groupadd | Tool::Chpasswd => false,
            Tool::Usermod if is_only("-a", "-G") || (is_only("-r", "-G") && is_member) => false,
            Tool::Groupmod if is_only("-a", "-U") => false,
            Tool::Usermod | Tool::Userdel | Tool::Passwd => {
                !accounts.users.contains_key(name)
                    && self.machines.accounts().any(|own| own.users.contains_key(name))
            }
            Tool::Groupmod | Tool::Groupdel => {
                !accounts.groups.contains_key(name)
                    && self.machines.accounts().any(|own| own.groups.contains_key(name))
            }
        };
        if is_local { Err(Refusal::Local(name.into())) } else { Ok(()) }
    }

    /// The tools look for the user's processes only on their own machine.
    fn check_idle(&self, accounts: &Accounts) -> Result<(), Error> {
        let Some((name, user)) = self.call.name.as_ref().and_then(|name| accounts.users.get_key_value(name))
        else {
            return Ok(());
        };
        let changes = |option, old: &str| self.call.value(option).is_some_and(|new| new != old);
        let must_be_idle = match self.call.tool {
            Tool::Userdel => !self.call.has(&["-f"]),
            Tool::Usermod => {
                changes("-l", name) || changes("-d", &user.home) || changes("-u", &user.uid.to_string())
            }
            _ => false,
        };
        let nodes = if must_be_idle { self.client.ask(Topic::ActiveUsers)? } else { Vec::new() };
        match nodes.into_iter().find(|node| node.problem.is_some() || node.active_uids.contains(&user.uid)) {
            Some(node) if node.problem.is_some() => Err(Refusal::Silent(node.name).into()),
            Some(node) => Err(Refusal::Busy(name.clone(), node.name).into()),
            None => Ok(()),
        }
    }

    /// Refuses what the tool would do wrongly, or only after its change.
    fn check_homes(&self, old: &Accounts, new: &Accounts) -> Result<(), Error> {
        let (call, name) = (self.call, self.call.name.as_deref().unwrap_or_default());
        if !call.touches_home() {
            return Ok(());
        }
        let [from, to] = [old.users.get(name), new.users.get(call.new_user().unwrap_or(name))]
            .map(|user| user.map(|user| Path::new(&user.home)));
        if let Some(home) = from.into_iter().chain(to).find(|home| private_etc::is_hidden(home)) {
            return Err(Refusal::Home(
                home.into(),
                "the tools cannot reach /etc; set a home there only with -d".into(),
            )
            .into());
        } else if let Some(skeleton) = call.value("-k").map(Path::new) {
            skeleton.metadata().map_err(at(skeleton))?;
        }
        let Some(home) = to.filter(|_| call.has(&["-m"]) && from != to) else { return Ok(()) };
        if home.starts_with(&self.homes) {
            system::own_directory(&self.homes, 0o755)?;
        }
        let parent = match from {
            Some(from) if from.exists() && (home.symlink_metadata().is_ok() || home.starts_with(from)) => {
                return Err(Refusal::Home(home.into(), "it exists, or is inside the old one".into()).into());
            }
            Some(from) => home.parent().filter(|_| from.exists()),
            None => home.ancestors().find(|each| each.exists()).filter(|each| *each != home),
        };
        let access = parent
            .map_or(Ok(()), |parent| rustix::fs::access(parent.join("."), rustix::fs::Access::WRITE_OK));
        Ok(access.map_err(|errno| Refusal::Home(home.into(), format!("its parent: {errno}")))?)
    }
}

/// Makes users and groups of this machine the cluster's, with their ids, passwords and memberships.
pub fn import(client: &Client, names: &[String]) -> Result<(), Error> {
    system::require_root()?;
    let own = Accounts::parse(&FILES.map(|name| local::text(&Path::new("/etc").join(name))));
    let machines = Machines::ask(client)?;
    client.update(|accounts: &mut Accounts| {
        check_enabled(accounts)?;
        let old = accounts.clone();
        names.iter().try_for_each(|name| accounts.import(&own, name))?;
        Ok(machines.check_ids(&old, accounts)?)
    })
}
