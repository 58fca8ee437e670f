//! The cluster's accounts, and their form in passwd(5), shadow(5) and group(5). Pure.

use super::LocalAccounts;
use prost::Message;
use std::collections::BTreeMap;

/// A third of the table of records.
const BYTES_MAX: usize = 1 << 20;

/// Why a change of the accounts is refused.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant has its message")]
pub enum Refusal {
    #[error("the cluster's accounts are not enabled; run `ssi accounts enable`")]
    Disabled,
    #[error(
        "{0} belongs to a machine, not to the cluster; change it there, or `ssi accounts import` it first"
    )]
    Local(String),
    #[error(
        "{0:?} cannot be an account of the cluster: it needs a portable name, an id that is not root's or nobody's, and a home and shell without \"..\""
    )]
    Unfit(String),
    #[error("this machine has no user or group {0:?} of its own")]
    Unknown(String),
    #[error("the cluster has another account with the name or the id of {0}")]
    Taken(String),
    #[error("the accounts would take more than 1 MiB; a site of this size needs a directory service")]
    TooLarge,
    #[error("the cluster keeps no defaults for useradd; give the options each time")]
    Defaults,
    #[error(
        "{0}: {1}; the cluster takes no options for other roots, SELinux, subordinate ids or groups' passwords"
    )]
    Usage(&'static str, String),
    #[error("the id {0} belongs to {1} ({2}), and can have only one name; choose another")]
    IdTaken(u32, String, String),
    #[error(
        "the new user {0} would inherit the group {1} from /etc/group of {2}; remove the name there first"
    )]
    Listed(String, String, String),
    #[error("{0} has processes on {1}; end them first")]
    Busy(String, String),
    #[error("{0} does not answer, and may have processes of that user; try again")]
    Silent(String),
    #[error("cannot work on the home {0}: {1}")]
    Home(std::path::PathBuf, String),
    #[error("work on a home needs {0} in the shared root {1}; install the package passwd there")]
    NoTool(&'static str, String),
}

impl Refusal {
    /// The exit code that the standard tools have for it.
    pub fn exit_code(&self) -> u8 {
        match self {
            Refusal::Usage(..) => 2,
            Refusal::IdTaken(..) => 4,
            Refusal::Busy(..) | Refusal::Silent(_) => 8,
            Refusal::Home(..) => 12,
            _ => 1,
        }
    }
}

/// A user.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs, reason = "the fields of passwd(5)")]
pub struct User {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    #[prost(string, tag = "3")]
    pub gecos: String,
    #[prost(string, tag = "4")]
    pub home: String,
    #[prost(string, tag = "5")]
    pub shell: String,
    /// Its line of shadow(5), after the name.
    #[prost(string, tag = "6")]
    pub(super) shadow: String,
}

/// Users and groups, by name.
#[derive(Clone, PartialEq, Message)]
pub struct Accounts {
    /// Whether the nodes know them.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// The users.
    #[prost(btree_map = "string, message", tag = "2")]
    pub users: BTreeMap<String, User>,
    /// The groups' ids.
    #[prost(btree_map = "string, uint32", tag = "3")]
    pub groups: BTreeMap<String, u32>,
    /// The comma-separated members of each group that has any. A group may be the machines' own, such as `sudo`.
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) members: BTreeMap<String, String>,
}

impl crate::Setting for Accounts {
    const KEY: &'static str = "accounts";
}

/// The files that [`Accounts::parse`] reads and [`Accounts::files`] writes.
pub(super) const FILES: [&str; 3] = ["passwd", "shadow", "group"];

fn is_portable(name: &str) -> bool {
    !name.starts_with(['-', '.'])
        && name.contains(|each: char| !each.is_ascii_digit())
        && name.chars().all(|each| each.is_ascii_alphanumeric() || "._-$@".contains(each))
}

impl Accounts {
    /// Skips malformed lines and repeated names, as the C library does.
    pub(super) fn parse([passwd, shadow, group]: &[String; 3]) -> Accounts {
        let shadows: BTreeMap<_, _> = shadow.lines().rev().filter_map(|line| line.split_once(':')).collect();
        let mut accounts = Accounts::default();
        for line in passwd.lines().rev().filter(|line| !line.starts_with('#')) {
            if let [name, _, uid, gid, gecos, home, shell] = line.split(':').collect::<Vec<_>>()[..]
                && let (Ok(uid), Ok(gid)) = (uid.parse(), gid.parse())
            {
                let [gecos, home, shell, shadow] =
                    [gecos, home, shell, shadows.get(name).unwrap_or(&LOCKED)].map(String::from);
                accounts.users.insert(name.into(), User { uid, gid, gecos, home, shell, shadow });
            }
        }
        for line in group.lines().rev().filter(|line| !line.starts_with('#')) {
            if let [name, _, gid, members] = line.split(':').collect::<Vec<_>>()[..]
                && let Ok(gid) = gid.parse()
            {
                accounts.groups.insert(name.into(), gid);
                accounts.members.extend((!members.is_empty()).then(|| (name.into(), members.into())));
            }
        }
        accounts
    }

    pub(super) fn files(&self) -> [String; 3] {
        let [mut passwd, mut shadows, mut group] = [const { String::new() }; 3];
        for (name, User { uid, gid, gecos, home, shell, shadow }) in &self.users {
            passwd += &format!("{name}:x:{uid}:{gid}:{gecos}:{home}:{shell}\n");
            shadows += &format!("{name}:{shadow}\n");
        }
        for (name, gid) in &self.groups {
            group += &format!("{name}:x:{gid}:{}\n", self.members.get(name).map_or("", String::as_str));
        }
        [passwd, shadows, group]
    }

    /// Each supplementary membership, as user and group.
    pub fn memberships(&self) -> impl Iterator<Item = (&str, &str)> {
        self.members.iter().flat_map(|(group, users)| users.split(',').map(move |user| (user, &**group)))
    }

    /// Adds stand-ins for the machines' own accounts, so that a tool knows their names and ids but cannot touch their homes.
    pub(super) fn with_stand_ins<'a>(&self, machines: impl Iterator<Item = &'a LocalAccounts>) -> Accounts {
        let mut all = self.clone();
        // Where machines disagree on a name, each of its ids is taken.
        let alias = |name: &String, id, known: Option<u32>| match known {
            Some(known) if known != id => format!("~{id}"),
            _ => name.clone(),
        };
        for machine in machines {
            for (name, &uid) in &machine.users {
                let name = alias(name, uid, all.users.get(name).map(|user| user.uid));
                let (home, shadow) = ("/nonexistent".into(), LOCKED.into());
                all.users.entry(name).or_insert(User { uid, gid: NOBODY, home, shadow, ..User::default() });
            }
            for (name, &gid) in &machine.groups {
                all.groups.entry(alias(name, gid, all.groups.get(name).copied())).or_insert(gid);
            }
        }
        // The only machine that has such a group may be DOWN.
        self.members.keys().for_each(|name| _ = all.groups.entry(name.clone()).or_insert(NOBODY));
        all
    }

    /// The accounts after a tool has turned `before`, the result of [`Accounts::with_stand_ins`], into `after`.
    pub(super) fn edited(&self, before: &Accounts, mut after: Accounts) -> Result<Accounts, Refusal> {
        fn strip<T: PartialEq>(
            [own, before]: [&BTreeMap<String, T>; 2],
            after: &mut BTreeMap<String, T>,
        ) -> Result<(), Refusal> {
            let mut stand_ins = before.iter().filter(|(name, _)| !own.contains_key(*name));
            let changed = stand_ins.find(|(name, entry)| after.remove(*name).as_ref() != Some(*entry));
            changed.map_or(Ok(()), |(name, _)| Err(Refusal::Local(name.clone())))
        }
        strip([&self.users, &before.users], &mut after.users)?;
        strip([&self.groups, &before.groups], &mut after.groups)?;
        Ok(Accounts { is_enabled: self.is_enabled, ..after })
    }

    /// Applies the change from `old` to `new`; false if one of those entries has changed here meanwhile.
    pub(super) fn merge(&mut self, old: &Accounts, new: &Accounts) -> bool {
        fn apply<T: PartialEq + Clone>(
            own: &mut BTreeMap<String, T>,
            [old, new]: [&BTreeMap<String, T>; 2],
        ) -> bool {
            let names = old.keys().chain(new.keys().filter(|name| !old.contains_key(*name)));
            names.filter(|name| old.get(*name) != new.get(*name)).all(|name| {
                let found = own.remove(name);
                own.extend(new.get(name).map(|entry| (name.clone(), entry.clone())));
                found.as_ref() == old.get(name)
            })
        }
        apply(&mut self.users, [&old.users, &new.users])
            && apply(&mut self.groups, [&old.groups, &new.groups])
            && apply(&mut self.members, [&old.members, &new.members])
    }

    /// Takes a name out of all groups. A machine's user leaves it there when the machine removes that user.
    pub(super) fn forget_member(&mut self, name: &str) {
        self.members.retain(|_, users| {
            *users = Vec::from_iter(users.split(',').filter(|user| *user != name)).join(",");
            !users.is_empty()
        });
    }

    /// Copies a machine's user or group of this name, or both, with the user's groups and the group's members.
    pub(super) fn import(&mut self, machine: &Accounts, name: &str) -> Result<(), Refusal> {
        let (user, gid) = (machine.users.get(name), machine.groups.get(name));
        if user.is_none() && gid.is_none() {
            return Err(Refusal::Unknown(name.into()));
        } else if user.is_some_and(|user| {
            self.users.iter().any(|(other, own)| (other == name) != (own.uid == user.uid))
        }) || gid
            .is_some_and(|gid| self.groups.iter().any(|(other, own)| (other == name) != (own == gid)))
        {
            return Err(Refusal::Taken(name.into()));
        }
        self.users.extend(user.map(|user| (name.into(), user.clone())));
        self.groups.extend(gid.map(|gid| (name.into(), *gid)));
        for (user, group) in machine.memberships().filter(|(user, group)| [*user, *group].contains(&name)) {
            if !self.memberships().any(|own| own == (user, group)) {
                let users = self.members.entry(group.into());
                users.and_modify(|users| *users += &format!(",{user}")).or_insert_with(|| user.into());
            }
        }
        self.check()
    }

    /// Refuses what nss-systemd would ignore.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let is_plain = |path: &str| {
            (path.is_empty() || path.starts_with('/')) && path.split('/').all(|part| part != "..")
        };
        let is_free = |id: u32| ![0, NOBODY, NOBODY + 1, u32::MAX].contains(&id);
        let is_fit = |user: &User| {
            let is_printable =
                [&user.gecos, &user.home, &user.shell].iter().all(|text| !text.contains(char::is_control));
            is_free(user.uid) && is_plain(&user.home) && is_plain(&user.shell) && is_printable
        };
        let users = self.users.iter().map(|(name, user)| (&**name, is_fit(user)));
        let groups = self.groups.iter().map(|(name, gid)| (&**name, is_free(*gid)));
        let members = self.memberships().flat_map(|(user, group)| [(user, true), (group, true)]);
        match users.chain(groups).chain(members).find(|(name, is_fit)| !is_fit || !is_portable(name)) {
            Some((name, _)) => Err(Refusal::Unfit(name.into())),
            None if self.encoded_len() > BYTES_MAX => Err(Refusal::TooLarge),
            None => Ok(()),
        }
    }
}

const LOCKED: &str = "!:::::::";
pub(super) const NOBODY: u32 = 65_534;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn what_is_read_is_written_back(
            passwd in "([#a-c]{1,2}:x:[1-3x]:[1-3]:[é ,:]{0,2}:/h:/s\r?\n){0,5}",
            shadow in "([a-c]:[$!a]{0,3}:1::::::\n){0,3}",
            group in "([a-c]:x:[1-3x]:(a|a,b|)\n){0,4}",
        ) {
            let accounts = Accounts::parse(&[format!("a:x:7:7::/:\n{passwd}"), shadow, group]);
            prop_assert_eq!(accounts.users["a"].uid, 7);
            prop_assert_eq!(Accounts::parse(&accounts.files()), accounts);
        }
    }
}
