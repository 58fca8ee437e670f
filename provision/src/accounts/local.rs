//! The accounts that each machine has of its own, and where machines disagree.

use super::Accounts;
use super::record::NOBODY;
use prost::Message;
use std::collections::BTreeMap;
use std::path::Path;

/// Packages take the ids below this in the order of their installation.
const ORDINARY_MIN: u32 = 1_000;
const LISTED_MAX: usize = 3;

/// The names and ids in a machine's /etc.
#[derive(Clone, PartialEq, Message)]
pub struct LocalAccounts {
    #[prost(btree_map = "string, uint32", tag = "1")]
    pub(super) users: BTreeMap<String, u32>,
    #[prost(btree_map = "string, uint32", tag = "2")]
    pub(super) groups: BTreeMap<String, u32>,
    /// The comma-separated members of each group that has any.
    #[prost(btree_map = "string, string", tag = "3")]
    members: BTreeMap<String, String>,
    /// The C library asks for the cluster's accounts too.
    #[prost(bool, tag = "4")]
    pub(super) knows_cluster: bool,
    /// It adds the cluster's members to the entry of a local group.
    #[prost(bool, tag = "5")]
    pub(super) merges_groups: bool,
    /// It asks for the cluster's shadow entries, without which pam_unix refuses every login.
    #[prost(bool, tag = "6")]
    pub(super) knows_shadow: bool,
}

pub(super) fn text(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

impl LocalAccounts {
    /// The files that [`LocalAccounts::parse`] reads.
    pub(super) const FILES: [&str; 3] = ["passwd", "group", "nsswitch.conf"];

    pub(super) fn read(etc: &Path) -> LocalAccounts {
        LocalAccounts::parse(Self::FILES.map(|name| text(&etc.join(name))))
    }

    pub(super) fn parse([passwd, group, nsswitch]: [String; 3]) -> LocalAccounts {
        let lists = |database, word: &str| {
            let mut lines =
                nsswitch.lines().filter_map(|line| line.split('#').next()?.trim().strip_prefix(database));
            lines.any(|sources| sources.split_whitespace().any(|source| source.eq_ignore_ascii_case(word)))
        };
        let accounts = Accounts::parse(&[passwd, String::new(), group]);
        LocalAccounts {
            members: accounts.members.clone(),
            knows_cluster: lists("passwd:", "systemd") && lists("group:", "systemd"),
            knows_shadow: lists("shadow:", "systemd"),
            merges_groups: lists("group:", "[SUCCESS=merge]"),
            ..LocalAccounts::of(&accounts)
        }
    }

    /// Without the accounts of packages, which differ between a host and a shared root.
    pub fn ordinary(&self) -> LocalAccounts {
        let mut own = self.clone();
        [&mut own.users, &mut own.groups].into_iter().for_each(|all| all.retain(|_, id| *id >= ORDINARY_MIN));
        own
    }

    pub(super) fn groups_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a str> {
        let groups = self.members.iter().filter(move |(_, users)| users.split(',').any(|each| each == user));
        groups.map(|(group, _)| &**group)
    }

    pub(super) fn of(accounts: &Accounts) -> LocalAccounts {
        let users = accounts.users.iter().map(|(name, user)| (name.clone(), user.uid));
        LocalAccounts { users: users.collect(), groups: accounts.groups.clone(), ..LocalAccounts::default() }
    }
}

/// Describes each name that has several ids, and each ordinary id that has several names, in these named places.
pub fn differences(places: &[(&str, &LocalAccounts)]) -> Vec<String> {
    let mut meanings: BTreeMap<String, BTreeMap<String, Vec<&str>>> = BTreeMap::new();
    for (place, accounts) in places {
        let mut note =
            |subject, meaning| meanings.entry(subject).or_default().entry(meaning).or_default().push(place);
        for (kind, id_kind, entries) in [("user", "uid", &accounts.users), ("group", "gid", &accounts.groups)]
        {
            entries.iter().for_each(|(name, id)| note(format!("{kind} {name}"), id.to_string()));
            let names: BTreeMap<_, _> = entries.iter().map(|(name, id)| (*id, name)).collect();
            for (id, name) in names.range(ORDINARY_MIN..).filter(|(id, _)| **id != NOBODY) {
                note(format!("{id_kind} {id}"), name.to_string());
            }
        }
    }
    let describe = |(meaning, places): (&String, &Vec<&str>)| format!("{meaning} ({})", listed(places));
    let ambiguous = meanings.iter().rev().filter(|(_, all)| all.len() > 1);
    ambiguous
        .map(|(subject, all)| {
            format!("{subject} is {}", Vec::from_iter(all.iter().map(describe)).join(" or "))
        })
        .collect()
}

pub(super) fn listed(places: &[&str]) -> String {
    let more = if places.len() > LISTED_MAX { ", ..." } else { "" };
    places[..places.len().min(LISTED_MAX)].join(", ") + more
}
