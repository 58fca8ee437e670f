//! The environment that lets ordinary programs use the cluster from a node view: variables, /etc/hosts and /etc/profile.
//!
//! The files are written next to the admin socket, and the node view (the node's namespaces) mounts them from there
//! (`pm::init::view::ETC_FILES`).

use admin::SocketPaths;
use membership::View;
use std::ffi::OsString;
use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How soon a change of the host's files shows in the view.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Defaults for the launchers of MPICH, Open MPI 4 and Open MPI 5.
pub const MPIRUN: [(&str, &str); 4] = [
    ("HYDRA_LAUNCHER", "rsh"),
    ("HYDRA_LAUNCHER_EXEC", RSH),
    ("OMPI_MCA_plm_rsh_agent", RSH),
    ("PRTE_MCA_plm_ssh_agent", RSH),
];
const RSH: &str = "/run/ssi/bin/ssi-rsh";

/// Our environment as a command in the view should get it.
pub fn inherited(sockets: &SocketPaths) -> Vec<(OsString, OsString)> {
    let mut env: Vec<_> = std::env::vars_os().collect();
    if !sockets.in_view {
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        env.retain(|(name, _)| name != "PATH" && name != "SSI_DIR");
        env.push(("PATH".into(), OsString::from_iter(["/run/ssi/bin:".into(), path])));
        let unset = MPIRUN.iter().filter(|(name, _)| std::env::var_os(name).is_none());
        env.extend(unset.map(|(name, value)| (name.into(), value.into())));
    }
    env
}

/// The host's /etc/hosts, plus every node that it does not list with a reachable address.
fn hosts(original: &str, nodes: &[(&str, IpAddr)]) -> String {
    let mut missing = nodes.to_vec();
    let mut text = String::new();
    for line in original.lines() {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
        let lists = |name: &str| words.iter().skip(1).any(|word| word.eq_ignore_ascii_case(name));
        let is_loopback =
            words.first().and_then(|word| word.parse().ok()).is_some_and(|ip: IpAddr| ip.is_loopback());
        match nodes.iter().find(|(name, _)| is_loopback && *name != "localhost" && lists(name)) {
            Some((name, _)) if lists("localhost") => {
                let others: Vec<&str> =
                    words.iter().copied().filter(|word| !word.eq_ignore_ascii_case(name)).collect();
                text += &format!("{}\n", others.join(" "));
                continue;
            }
            // Replace a loopback address by the node's real one: Debian maps the machine's own name to 127.0.1.1.
            Some((_, address)) => text += &format!("{address} {}\n", words[1..].join(" ")),
            None => text += &format!("{line}\n"),
        }
        missing.retain(|(name, _)| !lists(name));
    }
    text.extend(missing.iter().map(|(name, address)| format!("{address} {name}\n")));
    text
}

/// The host's /etc/profile with SSI's PATH and MPI variables appended, because the original resets PATH and `su -` clears the environment.
pub(crate) fn profile(original: &str) -> String {
    let mut text = format!("{original}\n# Added by SSI in the node view.\n");
    text += "case \":$PATH:\" in *:/run/ssi/bin:*) ;; *) export PATH=\"/run/ssi/bin:$PATH\" ;; esac\n";
    let export = |(name, value): &(&str, &str)| format!("export {name}=\"${{{name}-{value}}}\"\n");
    text.extend(MPIRUN.iter().map(export));
    text += &format!(
        "[ \"${{PBS_NODEFILE-}}\" != \"/run/ssi/admin/spool/${{SLURM_JOB_ID-}}/nodes\" ] || PATH=\"{}:$PATH\"\n",
        batch::slurm::LINKS_DIRECTORY
    );
    text
}

/// Rewrites a file in place, because it may be mounted. Padding keeps it valid for readers until it is truncated.
fn update(path: &Path, text: &str) -> std::io::Result<()> {
    let old = fs::read(path).ok();
    if old.as_deref() == Some(text.as_bytes()) {
        return Ok(());
    }
    let padding = "\n".repeat(old.map_or(0, |old| old.len()).saturating_sub(text.len()));
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    file.write_all_at([text, &padding].concat().as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

/// Creates the links that the node view has in [`batch::slurm::LINKS_DIRECTORY`].
fn link_slurm_commands(run_dir: &Path) -> std::io::Result<()> {
    let directory = run_dir.join("slurm");
    for link in crate::programs::SLURM_COMMANDS.map(|name| directory.join(name)) {
        if !link.is_symlink() {
            if !directory.is_dir() {
                fs::create_dir(&directory)?;
            }
            fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
            std::os::unix::fs::symlink("/run/ssi/bin/ssi", link)?;
        }
    }
    Ok(())
}

/// Writes the start-up module that `ssirun --checkpoint` puts into `PYTHONPATH`. Python never sees a part of it.
fn write_python_module(run_dir: &Path) -> std::io::Result<()> {
    const MODULE: &str = include_str!("sitecustomize.py");
    let directory = run_dir.join("python");
    let (path, staged) = (directory.join("sitecustomize.py"), directory.join("staged"));
    if fs::read(&path).is_ok_and(|old| old == MODULE.as_bytes()) {
        return Ok(());
    }
    if !directory.is_dir() {
        fs::create_dir(&directory)?;
    }
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
    update(&staged, MODULE)?;
    fs::rename(staged, path)
}

/// Writes the files for a membership view.
pub fn write_files(run_dir: &Path, view: &View) {
    if let Err(error) = link_slurm_commands(run_dir) {
        tracing::warn!("cannot link Slurm's commands in {}: {error}", run_dir.display());
    }
    if let Err(error) = write_python_module(run_dir) {
        tracing::warn!("cannot write Python's start-up module in {}: {error}", run_dir.display());
    }
    let of_host = |name: &str| String::from_utf8_lossy(&fs::read(name).unwrap_or_default()).into_owned();
    let addresses: Vec<_> =
        view.nodes.iter().filter_map(|node| Some((node.name.as_str(), node.control_addr()?.ip()))).collect();
    for (name, text) in
        [("hosts", hosts(&of_host("/etc/hosts"), &addresses)), ("profile", profile(&of_host("/etc/profile")))]
    {
        let path = run_dir.join(name);
        if let Err(error) = update(&path, &text) {
            tracing::warn!("cannot write {}: {error}", path.display());
            if fs::metadata(&path).is_ok_and(|file| file.len() == 0) {
                // Remove the empty file, so that it is not mounted over the host's file.
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Keeps the files current for as long as there are membership views.
pub async fn maintain(run_dir: PathBuf, mut views: watch::Receiver<Arc<View>>) {
    loop {
        let (run_dir, view) = (run_dir.clone(), views.borrow_and_update().clone());
        let _ = service::task::spawn_blocking(move || write_files(&run_dir, &view)).await;
        if let Ok(Err(_)) = tokio::time::timeout(REFRESH_INTERVAL, views.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_resolve_to_reachable_addresses_and_the_sites_entries_stay() {
        let nodes: Vec<_> =
            ["a", "b", "c", "d"].into_iter().zip((1..).map(|n| IpAddr::from([10, 0, 0, n]))).collect();
        assert_eq!(
            hosts("127.0.0.1 localhost a\n127.0.1.1\tb.site b\n192.0.2.3 C # not d", &nodes),
            "127.0.0.1 localhost\n10.0.0.2 b.site b\n192.0.2.3 C # not d\n10.0.0.1 a\n10.0.0.4 d\n"
        );
    }
}
