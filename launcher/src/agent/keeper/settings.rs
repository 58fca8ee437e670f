//! The environment that keeps a job's libraries to what can be saved.

use bytes::Bytes;
use pm::environment::{has, replace};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// These replace the user's own settings. They keep the MPI libraries to TCP and POSIX shared memory, and temporary
/// files to the directory that is saved.
const VARIABLES: [&str; 17] = [
    "TMPDIR=/tmp",
    "UCX_TLS=tcp,posix,cma,self",
    "UCX_NET_DEVICES=eth0",
    "UCX_VFS_ENABLE=n",
    "UCX_TCP_BRIDGE_ENABLE=y",
    "UCX_WARN_UNUSED_ENV_VARS=n",
    "FI_PROVIDER=tcp",
    "FI_TCP_IFACE=eth0",
    "GLOO_SOCKET_IFNAME=eth0",
    "MPIR_CVAR_CH4_XPMEM_ENABLE=0",
    "OMPI_MCA_pml=ob1",
    "OMPI_MCA_btl=^openib,ofi,uct,usnic,smcuda",
    "OMPI_MCA_smsc=^xpmem,knem",
    "OMPI_MCA_mtl=^ofi,psm,psm2",
    "OMPI_MCA_osc=^ucx",
    "OMPI_MCA_coll=^hcoll,ucc",
    "OMPI_MCA_shmem=mmap",
];
/// Open MPI drops TCP if both parameters are set, and no variable can unset one that a file sets. So the one in its
/// files is overridden. Without either, it finds the container's only interface itself.
const INTERFACES: [(&str, &str); 2] = [("btl_tcp_if_include", "eth0"), ("btl_tcp_if_exclude", "lo")];
const PARAMETER_FILES: &str = "OMPI_MCA_mca_base_param_files";
/// Open MPI 4 prefers XPMEM, whose device it keeps open.
const SINGLE_COPY: &str = "OMPI_MCA_btl_vader_single_copy_mechanism";
/// In the node view: the directory of a start-up module that makes Python flush by line. `PYTHONUNBUFFERED` would split
/// lines, and lose the rest of a write that a stop interrupts.
const PYTHON_MODULES: &str = "/run/ssi/admin/python";

fn variables(env: &[Bytes]) -> impl DoubleEndedIterator<Item = (&OsStr, &OsStr)> {
    env.iter().filter_map(|pair| {
        let (name, value) = pair.split_at(pair.iter().position(|byte| *byte == b'=')?);
        Some((OsStr::from_bytes(name), OsStr::from_bytes(&value[1..])))
    })
}

/// A command with exactly this environment. The first of two equal names counts, as for getenv(3).
pub fn command(program: &str, env: &[Bytes]) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(variables(env).rev());
    command
}

fn value<'a>(env: &'a [Bytes], name: &str) -> Option<&'a OsStr> {
    variables(env).find(|variable| variable.0 == name).map(|variable| variable.1)
}

/// The files from which Open MPI would read its parameters, if that can be told.
fn parameter_files(env: &[Bytes], directory: &Path) -> Option<Vec<PathBuf>> {
    if let Some(list) = value(env, PARAMETER_FILES) {
        let paths = list.as_bytes().split(|byte| b",:".contains(byte));
        return Some(paths.map(|path| directory.join(OsStr::from_bytes(path))).collect());
    }
    // Without its components it answers in a few milliseconds.
    let mut info = command("ompi_info", env);
    let said = info
        .args(["--parsable", "--path", "sysconfdir"])
        .env("OMPI_MCA_mca_base_component_path", "/dev/null")
        .output()
        .ok()?;
    let site =
        said.stdout.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"path:sysconfdir:"))?;
    let own = value(env, "HOME").map(|home| Path::new(home).join(".openmpi/mca-params.conf"));
    Some(
        own.into_iter().chain([Path::new(OsStr::from_bytes(site)).join("openmpi-mca-params.conf")]).collect(),
    )
}

/// True if the text of a parameter file has `NAME = VALUE` or `--mca NAME VALUE`.
fn sets(text: &str, name: &str) -> bool {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    lines.flat_map(|line| line.split([' ', '\t', '='])).any(|word| word == name)
}

/// Changes the environment of a program that runs in `directory`.
pub fn apply(env: &mut Vec<Bytes>, directory: &Path) {
    let (files, mut added) = (parameter_files(env, directory), Vec::from(VARIABLES.map(String::from)));
    added.extend(files.is_none().then(|| format!("{PARAMETER_FILES}=none")));
    let texts = Vec::from_iter(files.iter().flatten().filter_map(|path| std::fs::read(path).ok()));
    for (name, own) in INTERFACES {
        let pair = format!("OMPI_MCA_{name}={own}");
        env.retain(|old| !has(&[&pair], old));
        added.extend(texts.iter().any(|text| sets(&String::from_utf8_lossy(text), name)).then_some(pair));
    }
    if !value(env, SINGLE_COPY).is_some_and(|own| own == "none" || own == "emulated") {
        added.push(format!("{SINGLE_COPY}=cma"));
    }
    let python = python_path(env);
    replace(env, added.into_iter().map(Bytes::from).chain([python]));
}

/// `PYTHONPATH` with [`PYTHON_MODULES`] first. It adds no empty entry, which would mean the working directory.
fn python_path(env: &[Bytes]) -> Bytes {
    let mut pair = format!("PYTHONPATH={PYTHON_MODULES}").into_bytes();
    if let Some(own) = value(env, "PYTHONPATH").filter(|own| !own.is_empty()) {
        pair.push(b':');
        pair.extend_from_slice(own.as_bytes());
    }
    pair.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_interface_parameter_that_a_file_sets_is_overridden() {
        let (directory, mut prng) = (tempfile::tempdir().unwrap(), base::Prng::new(79));
        for _ in 0..100 {
            let mut pick = |words: &[&'static str]| words[prng.below(words.len() as u64) as usize];
            let (start, name) =
                (pick(&["", "\t", "--mca ", "# ", "x"]), pick(&INTERFACES.map(|each| each.0)));
            let text = format!(
                "pml = ob1\n{start}{name}{}ib0{}",
                pick(&["=", " = "]),
                pick(&["", "\r\n", " # fast\n"])
            );
            std::fs::write(directory.path().join("site"), &text).unwrap();
            let mut env = vec![
                format!("{PARAMETER_FILES}=absent,site").into(),
                "OMPI_MCA_btl_tcp_if_exclude=eth0".into(),
            ];
            apply(&mut env, directory.path());
            for (parameter, own) in INTERFACES {
                let expected =
                    (parameter == name && !["# ", "x"].contains(&start)).then_some(OsStr::new(own));
                assert_eq!(value(&env, &format!("OMPI_MCA_{parameter}")), expected, "{text}");
            }
        }
    }

    #[test]
    fn the_users_python_path_is_kept_and_gains_no_empty_entry() {
        for (own, rest) in [("OTHER=1", ""), ("PYTHONPATH=", ""), ("PYTHONPATH=a:b c", ":a:b c")] {
            assert_eq!(python_path(&[own.into()]), format!("PYTHONPATH={PYTHON_MODULES}{rest}"));
        }
    }

    #[test]
    fn unknown_files_and_xpmem_are_switched_off() {
        let mut env = vec!["PATH=/absent".into(), format!("{SINGLE_COPY}=xpmem").into()];
        apply(&mut env, "/".as_ref());
        assert_eq!([PARAMETER_FILES, SINGLE_COPY].map(|name| value(&env, name).unwrap()), ["none", "cma"]);
    }
}
