//! Runs a standard tool, unchanged, with a private /etc.

use super::record::FILES;
use super::{Accounts, Invocation, Refusal, local};
use crate::error::{Error, at};
use crate::system;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// Well above the ids that machines give out themselves.
const LOGIN_DEFS: &str = "
UID_MIN 20000\nUID_MAX 59999\nSYS_UID_MIN 19000\nSYS_UID_MAX 19999
GID_MIN 20000\nGID_MAX 59999\nSYS_GID_MIN 19000\nSYS_GID_MAX 19999
MAIL_DIR /etc/mail
";
const PAM: &str = "auth sufficient pam_rootok.so\naccount required pam_permit.so\npassword required pam_unix.so sha512 shadow\n";
const DEFAULTS: &str = "default/useradd";
/// In memory, because of the hashes.
const SCRATCH: &str = "/dev/shm";

/// A value of this machine's login.defs(5), or of useradd's defaults.
fn setting(file: &str, key: &str) -> Option<String> {
    let text = local::text(&Path::new("/etc").join(file));
    let value =
        text.lines().rev().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix(['=', ' ', '\t']));
    value.map(|value| value.trim().into())
}

impl Invocation {
    /// Spells out what depends on this machine's defaults or on the working directory.
    pub fn explicit(mut self) -> Invocation {
        let given = self.options.iter().filter(|own| own.0 == "-K");
        let given = given.filter_map(|own| own.1.as_ref()?.strip_prefix("CREATE_HOME=")).next_back();
        let creates = given.map(String::from).or_else(|| setting("login.defs", "CREATE_HOME"));
        if self.tool != super::Tool::Useradd || self.has(&["-D"]) {
            return self;
        } else if !self.has(&["-m", "-M"]) {
            let has_home =
                creates.is_some_and(|value| value.eq_ignore_ascii_case("yes")) && !self.has(&["-r"]);
            self = self.with(if has_home { "-m" } else { "-M" }, None);
        }
        match self.value("-k").and_then(|skeleton| std::path::absolute(skeleton).ok()) {
            Some(skeleton) => self.with("-k", Some(skeleton.to_string_lossy().into())),
            None => self,
        }
    }
}

/// True if a tool would not find the real file at `path`.
pub fn is_hidden(path: &Path) -> bool {
    path.ancestors().any(|each| each.canonicalize().is_ok_and(|real| real.starts_with("/etc")))
}

/// Returns what the tool has made of `accounts`. Its messages are collected if `is_quiet`. `homes` is the default place of new homes.
pub fn run(
    call: &Invocation,
    accounts: &Accounts,
    homes: &Path,
    is_quiet: bool,
) -> Result<(Output, Accounts), Error> {
    let scratch = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(SCRATCH);
    let scratch = scratch.map_err(at(SCRATCH.as_ref()))?;
    let (tool, etc, source) = (call.tool.name(), scratch.path(), scratch.path().to_owned());
    fill(etc, accounts, homes)?;
    let (call, defaults) = (with_skeleton(call, etc)?, local::text(&etc.join(DEFAULTS)));
    let mut command = Command::new(system::program(tool).map_err(|error| {
        fs::read_to_string(pm::init::view::root::NAME)
            .map_or(error, |root| Refusal::NoTool(tool, root).into())
    })?);
    system::before_exec(&mut command, move || {
        system::unshare_mounts().and_then(|()| Ok(rustix::mount::mount_bind(&source, "/etc")?))
    });
    if !is_quiet {
        command.stdin(Stdio::inherit()).stdout(Stdio::inherit()).stderr(Stdio::inherit());
    }
    let output = command.args(call.arguments()).output().map_err(at(tool.as_ref()))?;
    if local::text(&etc.join(DEFAULTS)) != defaults {
        return Err(Refusal::Defaults.into());
    } else if output.status.code().is_none() {
        return Err(Error::Program(tool.into(), output.status));
    }
    let [passwd, shadow, group] =
        FILES.map(|name| fs::read_to_string(etc.join(name)).map_err(at(name.as_ref())));
    Ok((output, Accounts::parse(&[passwd?, shadow?, group?])))
}

/// Makes sure that useradd finds the files for a new home.
fn with_skeleton(call: &Invocation, etc: &Path) -> Result<Invocation, Error> {
    let named = call.value("-k").map(String::from).or_else(|| setting(DEFAULTS, "SKEL"));
    let real = PathBuf::from(named.unwrap_or_else(|| "/etc/skel".into())).canonicalize();
    let Some(real) = real.ok().filter(|_| call.tool == super::Tool::Useradd && call.has(&["-m"])) else {
        return Ok(call.clone());
    };
    if let Ok(below) = real.strip_prefix("/etc") {
        let mut copy = Command::new(system::program("cp")?);
        system::run(copy.args(["-a", "--parents", "--"]).args([below, etc]).current_dir("/etc"))?;
    }
    Ok(call.with("-k", Some(real.to_string_lossy().into())))
}

fn fill(etc: &Path, accounts: &Accounts, homes: &Path) -> Result<(), Error> {
    let real = |name: &str| Path::new("/etc").join(name);
    let settings = [
        ("login.defs", local::text(&real("login.defs")) + LOGIN_DEFS),
        (
            DEFAULTS,
            format!("{}\nHOME={}\nCREATE_MAIL_SPOOL=no\n", local::text(&real(DEFAULTS)), homes.display()),
        ),
        ("nsswitch.conf", "passwd: files\nshadow: files\ngroup: files\n".into()),
        ("pam.d/other", PAM.into()),
    ];
    for (name, text) in FILES.into_iter().zip(accounts.files()).chain(settings) {
        let path = etc.join(name);
        fs::create_dir_all(path.with_file_name(""))
            .and_then(|()| fs::write(&path, text))
            .map_err(at(&path))?;
    }
    let mut copied = ["shells", "ld.so.cache"].into_iter().filter(|name| real(name).exists());
    copied.try_for_each(|name| fs::copy(real(name), etc.join(name)).map(drop).map_err(at(&real(name))))
}
