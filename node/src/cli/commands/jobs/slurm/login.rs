//! `--get-user-env`: the variables that the user's login profile sets.

use crate::Error;
use batch::slurm::Problem;
use std::ffi::{OsStr, OsString};
use std::io::{Read, Seek};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Its first zero byte ends whatever the profile has printed.
const PRINT: &str = r#"exec /bin/sh -c 'printf "\0"; exec /usr/bin/env -0'"#;
const GIVEN: [&str; 5] = ["HOME", "USER", "LOGNAME", "SHELL", "PATH"];

pub fn environment() -> Result<Vec<(OsString, OsString)>, Error> {
    let shell = PathBuf::from(std::env::var_os("SHELL").unwrap_or_else(|| "/bin/sh".into()));
    let mut login = Command::new(&shell);
    // bash reads its profile before a command only with this option, which csh refuses there.
    login.args((!shell.to_string_lossy().ends_with("csh")).then_some("-l"));
    login.arg0(format!("-{}", shell.file_name().unwrap_or_default().to_string_lossy())).args(["-c", PRINT]);
    login.env_clear().envs(GIVEN.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    let mut text = Vec::new();
    // A pipe would stay open if the profile started a daemon.
    let status = tempfile::tempfile().and_then(|mut file| {
        let status = login.stdin(Stdio::null()).stdout(file.try_clone()?).status()?;
        file.rewind()?;
        file.read_to_end(&mut text).map(|_| status)
    });
    let status = status.map_err(Error::step(format!("--get-user-env: run {}", shell.display())))?;
    if !status.success() || !text.contains(&0) {
        let problem = Problem::Expected("a login profile that neither ends nor replaces the shell");
        return Err(problem.at("--get-user-env").into());
    }
    let split = |pair: &[u8]| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=').map(|part| OsStr::from_bytes(part).to_owned());
        parts.next().zip(parts.next())
    };
    Ok(text.split(|byte| *byte == 0).skip(1).filter_map(split).collect())
}
