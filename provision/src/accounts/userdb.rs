//! Publishes accounts as the JSON drop-in files of nss-systemd(8), which reads them without any daemon.
//!
//! Our entries are links into a hidden subdirectory, which tells them from those of other programs.

use super::{Accounts, User};
use crate::error::{Error, at};
use crate::system;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const HIDDEN: &str = ".ssi";
const DAY_MICROS: u64 = 86_400_000_000;
/// The fields of shadow(5) after the hash.
const AGEING: [&str; 6] = [
    "lastPasswordChangeUSec",
    "passwordChangeMinUSec",
    "passwordChangeMaxUSec",
    "passwordChangeWarnUSec",
    "passwordChangeInactiveUSec",
    "notAfterUSec",
];

fn user_record(name: &str, user: &User) -> Value {
    let path = |text: &str, default| {
        PathBuf::from_iter(Path::new(if text.is_empty() { default } else { text }).components())
    };
    let mut record = json!({"userName": name, "uid": user.uid, "gid": user.gid, "realName": user.gecos,
        "homeDirectory": path(&user.home, "/"), "shell": path(&user.shell, "/bin/sh")});
    for (key, days) in AGEING.into_iter().zip(user.shadow.split(':').skip(1)) {
        match days.parse::<u64>() {
            // nss-systemd ignores passwordChangeNow and turns the time 0 into day 1, but rounds other times down to day 0.
            Ok(0) if key == AGEING[0] => (record[key], record["passwordChangeNow"]) = (1.into(), true.into()),
            Ok(days) => record[key] = days.saturating_mul(DAY_MICROS).into(),
            Err(_) => {}
        }
    }
    record
}

fn files(accounts: &Accounts) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut add = |name: &str, id: u32, kind: &str, record: Value| {
        files.extend(
            [format!("{name}.{kind}"), format!("{id}.{kind}")].map(|file| (file, record.to_string())),
        );
    };
    for (name, user) in &accounts.users {
        add(name, user.uid, "user", user_record(name, user));
        add(
            name,
            user.uid,
            "user-privileged",
            json!({"privileged": {"hashedPassword": [user.shadow.split(':').next()]}}),
        );
    }
    for (name, &gid) in &accounts.groups {
        add(name, gid, "group", json!({"groupName": name, "gid": gid}));
    }
    files.extend(
        accounts.memberships().map(|(user, group)| (format!("{user}:{group}.membership"), "{}".into())),
    );
    files
}

/// Makes our entries in `directory` those of `accounts`. Each changes atomically.
pub fn publish(directory: &Path, accounts: &Accounts) -> Result<(), Error> {
    let (hidden, wanted) =
        (directory.join(HIDDEN), if accounts.is_enabled { files(accounts) } else { BTreeMap::new() });
    for each in [directory.parent().filter(|parent| !parent.exists()), Some(directory), Some(&hidden)]
        .into_iter()
        .flatten()
    {
        system::own_directory(each, 0o755)?;
    }
    let is_ours = |link: &Path| fs::read_link(link).is_ok_and(|target| target.starts_with(HIDDEN));
    for entry in system::entries(&hidden)? {
        if !wanted.contains_key(&*entry.file_name().to_string_lossy()) {
            let link = Some(directory.join(entry.file_name())).filter(|link| is_ours(link));
            link.into_iter().chain([entry.path()]).try_for_each(|path| system::remove_all(&path))?;
        }
    }
    let mut result = Ok(());
    for (name, text) in &wanted {
        let (file, link) = (hidden.join(name), directory.join(name));
        if fs::read_to_string(&file).ok().as_ref() != Some(text) {
            system::write(&file, text.as_bytes(), if name.ends_with("-privileged") { 0o600 } else { 0o644 })?;
        }
        if !is_ours(&link) {
            result = result
                .and(std::os::unix::fs::symlink(Path::new(HIDDEN).join(name), &link).map_err(at(&link)));
        }
    }
    result
}
