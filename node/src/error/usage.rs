//! Errors of a command's arguments.

/// The arguments of a command are wrong, or it cannot run here.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UsageError {
    #[error(
        "the daemons cannot be reloaded from inside the cluster; run `ssi node reload` on the node's host"
    )]
    ReloadInView,
    #[error("either --token, or an address and --key")]
    NoTokenOrKey,
    #[error("nothing to set: give --bytes or --inodes")]
    NoQuotaLimit,
    #[error("--stdin {rank}: the job's last rank is {last}")]
    StdinRank { last: usize, rank: u32 },
    #[error("--wait waits for the next one only")]
    WaitNotNext,
    #[error("bash-ll runs only inside the cluster: `ssi shell -- bash-ll`")]
    BashOutsideView,
    #[error("there is no user {name}")]
    UnknownUser { name: String },
    #[error("say where: -a for all nodes, or -n NODE")]
    NoNodeChosen,
    #[error("expected `on` or `off`")]
    NotOnOrOff,
    #[error("this works only inside the cluster: run it in `ssi shell`")]
    OutsideView,
    #[error("missing command: onnode NODE COMMAND")]
    NoCommand,
    #[error("top needs a terminal; `ssi ps` and `ssi loads` print what it shows")]
    NoTerminal,
    #[error("this is for libssi: see rexec(3) and rfork(3)")]
    InternalProgram,
}
