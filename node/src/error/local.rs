//! Errors of the local cluster.

use std::path::PathBuf;

/// A local cluster cannot start or stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LocalError {
    #[error("{dir} belongs to user {owner}: name a directory of your own")]
    ForeignDir { dir: PathBuf, owner: u32 },
    #[error("{dir} is not empty (it contains {entry:?}): choose an empty or new directory")]
    DirNotEmpty { dir: PathBuf, entry: std::ffi::OsString },
    #[error(
        "{dir} holds a stopped cluster: `ssi cluster start --dir {dir}` starts it, `ssi cluster down --dir {dir}` deletes it"
    )]
    StoppedCluster { dir: PathBuf },
    #[error("a cluster is already running in {dir}: `ssi cluster down --dir {dir}` removes it")]
    DirInUse { dir: PathBuf },
    #[error("the cluster in {dir} is already running")]
    AlreadyRunning { dir: PathBuf },
    #[error("there is no local cluster in {dir}: `ssi cluster up` creates one")]
    NoCluster { dir: PathBuf },
    #[error("this cluster's files are in memory (--ost-mib) and cannot be kept; `ssi cluster down` ends it")]
    InMemory,
    #[error("{0}")]
    Reported(String),
    #[error("the local cluster ended before it was ready; see {log}")]
    EndedEarly { log: PathBuf },
    #[error("interrupted before the nodes were up")]
    Interrupted,
    #[error("{name} cannot start\n{log}")]
    NodeFailed { name: String, log: String },
    #[error("the nodes were not all UP within {seconds} s: {last}\n{logs}")]
    StartTimeout { seconds: u64, logs: String, last: String },
    #[error("no local cluster runs in {dir}")]
    NotRunning { dir: PathBuf },
    #[error("cluster.json is damaged")]
    DamagedRecord,
    #[error("ssi-local (pid {pid}) did not stop")]
    StopTimeout { pid: i32 },
    #[error("ip: {stderr}(batch: {batch})")]
    Network { stderr: String, batch: String },
    #[error("{device} cannot be opened: {error}; {remedy}")]
    Fuse { device: &'static str, error: std::io::Error, remedy: String },
    #[error("make namespaces: {error}; {remedy}")]
    Namespaces { remedy: String, error: std::io::Error },
    #[error(
        "{dir} holds a local cluster: name one of its nodes, as in `ssi node {command} --dir {dir}/node1`"
    )]
    NoNodeNamed { dir: PathBuf, command: &'static str },
}
