//! Compares a change of the cluster's accounts with the own files of all running hosts and shared roots.

use super::{Accounts, LocalAccounts, Refusal};
use crate::{Client, Error};
use std::collections::{BTreeMap, BTreeSet};

/// Each has a name for messages.
pub struct Machines(Vec<(String, LocalAccounts)>);

impl Machines {
    pub fn ask(client: &Client) -> Result<Machines, Error> {
        let mut all = Vec::new();
        for node in client.accounts(false)? {
            all.extend(node.host.map(|host| (format!("{}'s host", node.name), host)));
            all.push((node.name, node.accounts));
        }
        let own = LocalAccounts::read("/etc".as_ref());
        if all.iter().all(|(_, other)| *other != own) {
            all.push(("this machine".into(), own));
        }
        Ok(Machines(all))
    }

    pub fn accounts(&self) -> impl Iterator<Item = &LocalAccounts> {
        self.0.iter().map(|(_, accounts)| accounts)
    }

    /// Refuses to give out an id that has another name anywhere.
    pub fn check_ids(&self, old: &Accounts, new: &Accounts) -> Result<(), Refusal> {
        let (old, new) = (LocalAccounts::of(old), LocalAccounts::of(new));
        let places = self.0.iter().map(|(place, own)| (&**place, own));
        for (place, own) in [("the cluster", &new)].into_iter().chain(places) {
            for (old, new, own) in
                [(&old.users, &new.users, &own.users), (&old.groups, &new.groups, &own.groups)]
            {
                for (name, id) in new.iter().filter(|(name, id)| old.get(*name) != Some(id)) {
                    if let Some((other, _)) = own.iter().find(|other| other.0 != name && other.1 == id) {
                        return Err(Refusal::IdTaken(*id, other.clone(), place.into()));
                    }
                }
            }
        }
        Ok(())
    }

    /// Refuses a name with which a new user would inherit groups.
    pub fn check_unlisted(&self, name: &str) -> Result<(), Refusal> {
        let listed = self.0.iter().find_map(|(place, own)| Some((place, own.groups_of(name).next()?)));
        listed.map_or(Ok(()), |(place, group)| Err(Refusal::Listed(name.into(), group.into(), place.clone())))
    }

    /// Tells where the machines' files hide a part of the change from `old` to `new`, or of the `named` account.
    pub fn overrides(&self, old: &Accounts, new: &Accounts, named: Option<&str>) -> Vec<String> {
        let is_meant = |name: &&String| named == Some(name) || old.users.get(*name) != new.users.get(*name);
        let known: BTreeSet<_> = old.memberships().collect();
        let joined: BTreeSet<_> =
            new.memberships().filter(|own| !known.contains(own)).map(|own| own.1).collect();
        let mut notes = BTreeMap::<String, Vec<&str>>::new();
        for (place, own) in &self.0 {
            let mut note = |text| notes.entry(text).or_default().push(place);
            for name in old.users.keys().filter(is_meant) {
                if own.users.contains_key(name) {
                    note(format!(
                        "its own user {name} comes first, and is unchanged; remove it with the plain userdel"
                    ));
                }
                own.groups_of(name).for_each(|group| note(format!("/etc/group keeps {name} in {group}")));
            }
            if let Some(name) =
                named.filter(|name| old.groups.contains_key(*name) && own.groups.contains_key(*name))
            {
                note(format!(
                    "its own group {name} comes first, and is unchanged; remove it with the plain groupdel"
                ));
            }
            for group in joined.iter().filter(|group| !own.merges_groups && own.groups.contains_key(**group))
            {
                note(format!(
                    "the membership counts, but `getent group {group}` lacks it until /etc/nsswitch.conf has \"group: files [SUCCESS=merge] systemd\""
                ));
            }
        }
        notes.iter().map(|(text, places)| format!("{}: {text}", super::local::listed(places))).collect()
    }
}
