//! `ssi fs quota` and `ssi fs du`.

use super::{below_mount, text};
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::files::{explained, try_call};
use crate::error::{FilesError, UsageError};
use crate::units::format_bytes;
use crate::{Error, sys};
use admin::SocketPaths;
use clap::{Arg, Args, Subcommand, value_parser};
use lustre_like_fs::local::{Call, CallError, QuotaRequest};
use lustre_like_fs::quota::{self, Limits, Subject, SubjectKind};
use std::path::{Path, PathBuf};

const COUNTING: &str = "counting files";

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    // Rename the global --dir to --cluster-dir, because here --dir names a directory with a quota.
    arg = Arg::new("dir").long("cluster-dir").global(true).hide(true).value_parser(value_parser!(PathBuf)),
    after_help = "Root sees all users, groups and directories with quotas. Other users see themselves, their groups, and with --dir any \
    directory that they can reach. Bytes are those of one copy of the regular files. To name a local cluster, put its --dir before `fs`.\n\nExamples:\n  \
    ssi fs quota set --user ada --bytes 10G --inodes 1M\n  ssi fs quota set --dir /ssi/project --bytes 2T\n  ssi fs quota --user ada"
)]
pub struct Quota {
    #[command(subcommand)]
    change: Option<QuotaCommand>,
    #[command(flatten)]
    whose: QuotaSubjectArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set limits. One that is not named stays as it is. A directory without limits is only counted, for `ssi fs du`.
    #[command(mut_group("QuotaSubjectArgs", |group| group.required(true)))]
    Set {
        #[command(flatten)]
        whose: QuotaSubjectArgs,
        /// The limit on bytes, such as 500M or 1.5T, in powers of 1024; 0: no limit.
        #[arg(long, value_name = "SIZE", value_parser = |text: &str| amount(text, 1_024))]
        bytes: Option<u64>,
        /// The limit on files of all kinds, such as 50000 or 1M, in powers of 1000; 0: no limit.
        #[arg(long, value_name = "COUNT", value_parser = |text: &str| amount(text, 1_000))]
        inodes: Option<u64>,
    },
    /// Remove both limits. A directory is no longer counted.
    #[command(mut_group("QuotaSubjectArgs", |group| group.required(true)))]
    Remove {
        #[command(flatten)]
        whose: QuotaSubjectArgs,
    },
}

// The user, group or directory that a quota applies to.
#[derive(Debug, Args)]
#[group(multiple = false)]
struct QuotaSubjectArgs {
    /// A user's name or number.
    #[arg(long, value_name = "NAME", value_parser = |name: &str| sys::user_id(name).ok_or("there is no such user"))]
    user: Option<u32>,
    /// A group's name or number.
    #[arg(long, value_name = "NAME", value_parser = |name: &str| sys::group_id(name).ok_or("there is no such group"))]
    group: Option<u32>,
    /// A directory, with all below it.
    #[arg(long = "dir", value_name = "PATH")]
    directory: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "`ssi fs quota set --dir PATH` has a directory counted, also without a limit.")]
pub struct Du {
    /// Directories that have a quota.
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl QuotaSubjectArgs {
    fn ask(
        &self,
        sockets: &SocketPaths,
        call: fn(QuotaRequest) -> Call,
        change: Option<Limits>,
    ) -> Result<Vec<quota::Quota>, Error> {
        let subject = self.user.map(|uid| Subject::new(SubjectKind::User, uid));
        let subject = subject.or(self.group.map(|gid| Subject::new(SubjectKind::Group, gid)));
        let path = self.directory.as_deref().map(directory_below_mount).transpose()?;
        match (try_call(sockets, call(QuotaRequest { subject, path, change }), COUNTING)?, &self.directory) {
            (Ok(response), _) => Ok(response.quotas),
            (
                Err(error @ CallError::Failed { errno: libc::ENOENT | libc::ENOTDIR | libc::EACCES, .. }),
                Some(path),
            ) => Err(FilesError::Call { path: path.clone(), error }.into()),
            (Err(CallError::Failed { errno: libc::EBUSY, .. }), Some(path)) => {
                Err(FilesError::QuotaHasSnapshots { path: path.clone() }.into())
            }
            (Err(error), _) => Err(explained(error)),
        }
    }

    fn quotas(&self, sockets: &SocketPaths) -> Result<Vec<quota::Quota>, Error> {
        let quotas = self.ask(sockets, Call::Quotas, None)?;
        match self.directory.as_deref().filter(|_| quotas.is_empty()).map(Path::display) {
            Some(path) => Err(FilesError::NoQuota { path: path.to_string() }.into()),
            None => Ok(quotas),
        }
    }
}

/// A directory's path relative to the mount point. Symbolic links are resolved if this process can see the mount.
fn directory_below_mount(path: &Path) -> Result<String, Error> {
    text(below_mount(&path.canonicalize().unwrap_or_else(|_| path.into()))?)
}

impl Quota {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        match self.change {
            Some(QuotaCommand::Set {
                whose: QuotaSubjectArgs { directory: None, .. },
                bytes: None,
                inodes: None,
            }) => Err(UsageError::NoQuotaLimit.into()),
            Some(QuotaCommand::Set { whose, bytes, inodes }) => {
                whose.ask(sockets, Call::SetQuota, Some(Limits { bytes, inodes })).map(|_| 0)
            }
            Some(QuotaCommand::Remove { whose }) => whose.ask(sockets, Call::SetQuota, None).map(|_| 0),
            None => print(
                self.whose.quotas(sockets)?.into_iter().map(|quota| (name_of(&quota), quota)),
                self.json,
            ),
        }
    }
}

impl Du {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let mut found = Vec::new();
        for path in self.paths {
            let name = path.display().to_string();
            let quotas =
                QuotaSubjectArgs { user: None, group: None, directory: Some(path) }.quotas(sockets)?;
            found.extend(quotas.into_iter().map(|quota| (name.clone(), quota)));
        }
        print(found.into_iter(), self.json)
    }
}

fn name_of(quota: &quota::Quota) -> String {
    let id = quota.subject.id as u32;
    match quota.subject.kind() {
        SubjectKind::User => sys::user_name(id).unwrap_or_else(|| id.to_string()),
        SubjectKind::Group => sys::group_name(id).unwrap_or_else(|| id.to_string()),
        SubjectKind::Directory => format!("/ssi{}", String::from_utf8_lossy(&quota.path)),
    }
}

fn print(quotas: impl Iterator<Item = (String, quota::Quota)>, json: bool) -> CommandResult {
    if json {
        let row = |(name, quota::Quota { subject, usage, limits, .. }): (String, _)| {
            serde_json::json!({"kind": subject.kind(), "id": subject.id, "name": name, "bytes": usage.bytes,
                "bytes_limit": limits.bytes, "inodes": usage.inodes, "inodes_limit": limits.inodes})
        };
        return print_json(&quotas.map(row).collect());
    }
    let row = |(name, quota::Quota { subject, usage, limits, .. }): (String, _)| {
        vec![
            format!("{:?}", subject.kind()).to_lowercase(),
            name.chars().map(|letter| if letter.is_control() { '?' } else { letter }).collect(),
            format_bytes(usage.bytes),
            limits.bytes.map_or("-".into(), format_bytes),
            usage.inodes.to_string(),
            limits.inodes.map_or("-".into(), |inodes| inodes.to_string()),
        ]
    };
    print_table(&["KIND", "NAME", "USED", "LIMIT", "INODES", "LIMIT"], &quotas.map(row).collect::<Vec<_>>())
        .map(|()| 0)
}

/// A number with an optional suffix, which is a power of `base`.
fn amount(text: &str, base: u64) -> Result<u64, String> {
    let upper = text.trim().to_ascii_uppercase();
    let digits = upper.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = upper[digits.len()..].trim_end_matches('B').trim_end_matches('I');
    let power = ["", "K", "M", "G", "T", "P"].iter().position(|known| *known == unit);
    let factor = base.pow(power.ok_or("the unit must be K, M, G, T or P")? as u32);
    let digits = digits.trim_end();
    if let Ok(whole) = digits.parse::<u64>() {
        return whole.checked_mul(factor).ok_or_else(|| "it is too large".into());
    }
    let number =
        digits.parse::<f64>().map_err(|_| "it must be a number such as 500M or 1.5T")? * factor as f64;
    if (1.0..u64::MAX as f64).contains(&number) {
        Ok(number as u64)
    } else {
        Err("it is out of range".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn amounts_have_suffixes() {
        let bytes = ["0", "10G", "1.5t", " 2 MiB", "3KB"].map(|text| amount(text, 1_024).unwrap());
        assert_eq!((bytes, amount("1M", 1_000)), ([0, 10 << 30, 3 << 39, 2 << 20, 3 << 10], Ok(1_000_000)));
        for bad in ["", "G", "-1", "1X", "0.0001", "nan", "1,5G", "99999P"] {
            assert!(amount(bad, 1_024).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn only_a_zero_removes_a_limit(text in "[0-9.eE+ -]{0,6}[kMGiBé]{0,3}") {
            prop_assert!(amount(&text, 1_024) != Ok(0) || !text.contains(|digit| ('1'..='9').contains(&digit)));
        }
    }
}
