//! Host lists and host files, in the forms of Hydra, Open MPI, Slurm and PBS.
//!
//! ```text
//! node1:4,node2      node[01-03,7]:2      node1 slots=4 max_slots=8      node1*4
//! ```

use crate::RANKS_MAX;
use admin::wire::{Node, View};
use base::NodeId;
use std::collections::HashMap;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 16 << 20;
const ENTRIES_MAX: usize = RANKS_MAX as usize;
const NAME_BYTES_MAX: usize = 255;

/// A host list that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct Error {
    /// Where the list came from: the option or variable, or the file and line.
    place: String,
    problem: HostListErrorKind,
}

/// What is wrong with a host list.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostListErrorKind {
    #[error("cannot read this host file: {0}")]
    Io(#[from] std::io::Error),
    #[error("larger than {} MiB", FILE_BYTES_MAX >> 20)]
    TooLarge,
    #[error("more than {ENTRIES_MAX} entries")]
    TooMany,
    #[error("no host is named")]
    Empty,
    #[error("expected one count for each of the {0} nodes")]
    Counts(usize),
    #[error("{0:?} is not a slot count; write a number from 1 to {RANKS_MAX}")]
    Slots(String),
    #[error("{0:?} is not a host name or a range such as node[1-3,7]")]
    Range(String),
    #[error("unknown setting {0:?}; write NAME, NAME:SLOTS or NAME slots=SLOTS")]
    Setting(String),
    #[error("there is no node {0:?} in this cluster (ssi nodes lists them)")]
    Unknown(String),
    #[error("{0:?} matches several nodes; write the full name")]
    Ambiguous(String),
}

impl HostListErrorKind {
    pub(crate) fn at(self, place: impl ToString) -> Error {
        Error { place: place.to_string(), problem: self }
    }
}

fn excerpt(text: &str) -> String {
    text.chars().take(64).collect()
}

/// One entry of a host list. A node may have several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The node.
    pub node: NodeId,
    /// The node's name as the host list spells it.
    pub spelling: String,
    /// The number of consecutive ranks that this entry takes, if stated.
    pub slots: Option<u32>,
    /// The most ranks that the node may get, if stated.
    pub max_slots: Option<u32>,
}

/// Reads host lists against the nodes of a cluster.
pub struct Resolver<'a> {
    view: &'a View,
    known: HashMap<String, NodeId>,
}

impl<'a> Resolver<'a> {
    /// `local` is the node that `localhost` means.
    pub fn new(view: &'a View, local: NodeId) -> Resolver<'a> {
        Resolver { view, known: [("localhost".into(), local), ("127.0.0.1".into(), local)].into() }
    }

    /// The node with this number, address, or full or short name in any letter case.
    fn resolve(&mut self, name: &str) -> Result<NodeId, HostListErrorKind> {
        if let Some(node) = self.known.get(name) {
            return Ok(*node);
        }
        let bare = name.trim_end_matches('.');
        let is_short_for = |short: &str, full: &str| {
            full.split('.').next().is_some_and(|first| first.eq_ignore_ascii_case(short))
        };
        let matches = |node: &&Node| {
            node.name.eq_ignore_ascii_case(bare)
                || is_short_for(&node.name, bare)
                || is_short_for(bare, &node.name)
                || node
                    .control_address
                    .parse()
                    .is_ok_and(|address: SocketAddr| Ok(address.ip()) == name.parse())
        };
        let node =
            match (self.view.find(name), &self.view.nodes.iter().filter(matches).collect::<Vec<_>>()[..]) {
                (Some(node), _) | (None, &[node]) => node.node_id(),
                (None, []) => return Err(HostListErrorKind::Unknown(excerpt(name))),
                (None, _) => return Err(HostListErrorKind::Ambiguous(excerpt(name))),
            };
        self.known.insert(name.into(), node);
        Ok(node)
    }

    /// Reads a list from the option or variable called `origin`.
    pub fn list(&mut self, origin: &str, text: &str) -> Result<Vec<Host>, Error> {
        let mut hosts = Vec::new();
        self.line(text, &mut hosts).map_err(|problem| problem.at(origin))?;
        if hosts.is_empty() { Err(HostListErrorKind::Empty.at(origin)) } else { Ok(hosts) }
    }

    /// Reads a host file. An entry without a count has one slot.
    pub fn file(&mut self, path: &Path) -> Result<Vec<Host>, Error> {
        let mut bytes = Vec::new();
        let read =
            std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        if read.map_err(|error| HostListErrorKind::Io(error).at(path.display()))? as u64 > FILE_BYTES_MAX {
            return Err(HostListErrorKind::TooLarge.at(path.display()));
        }
        let mut hosts = Vec::new();
        for (number, line) in (1..).zip(decode_text(&bytes).lines()) {
            let line = line.split('#').next().unwrap_or_default();
            self.line(line, &mut hosts)
                .map_err(|problem| problem.at(format!("{}, line {number}", path.display())))?;
        }
        hosts.iter_mut().for_each(|host| host.slots = host.slots.or(host.max_slots).or(Some(1)));
        if hosts.is_empty() { Err(HostListErrorKind::Empty.at(path.display())) } else { Ok(hosts) }
    }

    fn line(&mut self, line: &str, hosts: &mut Vec<Host>) -> Result<(), HostListErrorKind> {
        let line: String = line
            .split_inclusive([':', '='])
            .flat_map(|part| {
                let text = part.trim_end_matches([':', '=']);
                [text.trim(), &part[text.len()..]]
            })
            .collect();
        let mut last = hosts.len();
        let mut follows_name = false;
        for word in split_list(&line) {
            if let Some((key, value)) = word.split_once('=') {
                let field: fn(&mut Host) -> &mut Option<u32> = match key.to_ascii_lowercase().as_str() {
                    "slots" | "cpu" | "count" | "np" if last < hosts.len() => |host| &mut host.slots,
                    "max_slots" | "max-slots" if last < hosts.len() => |host| &mut host.max_slots,
                    _ => return Err(HostListErrorKind::Setting(excerpt(word))),
                };
                let value = count(value)?;
                hosts[last..].iter_mut().for_each(|host| *field(host) = Some(value));
                continue;
            }
            // In `node1 2`, the number could be a slot count as well as a node.
            let is_number = word.parse::<u32>().is_ok();
            if std::mem::replace(&mut follows_name, !is_number) && is_number && !line.contains(',') {
                return Err(HostListErrorKind::Setting(excerpt(word)));
            }
            let (names, slots) = match word.split_once([':', '*']) {
                Some((names, slots)) => (names, Some(count(slots)?)),
                None => (word, None),
            };
            last = hosts.len();
            for spelling in expand(names)? {
                hosts.push(Host { node: self.resolve(&spelling)?, spelling, slots, max_slots: None });
            }
            if hosts.len() > ENTRIES_MAX {
                return Err(HostListErrorKind::TooMany);
            }
        }
        Ok(())
    }
}

/// Splits at commas and spaces outside brackets.
pub(crate) fn split_list(list: &str) -> impl Iterator<Item = &str> {
    let mut in_brackets = false;
    let separates = move |c: char| {
        in_brackets = c == '[' || in_brackets && c != ']';
        !in_brackets && (c == ',' || c.is_whitespace())
    };
    list.split(separates).filter(|word| !word.is_empty())
}

/// Decodes text as editors save it: UTF-8 or UTF-16, with or without a byte order mark, with any line ends.
pub fn decode_text(bytes: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.replace("\r\n", "\n").replace('\r', "\n").replace(['\u{feff}', '\u{200b}', '\u{1a}'], "")
}

pub(crate) fn count(text: &str) -> Result<u32, HostListErrorKind> {
    text.parse()
        .ok()
        .filter(|count| (1..=RANKS_MAX).contains(count))
        .ok_or_else(|| HostListErrorKind::Slots(excerpt(text)))
}

/// `r[1-2]n[08-10]` as its six names.
pub(crate) fn expand(pattern: &str) -> Result<Vec<String>, HostListErrorKind> {
    let malformed = || HostListErrorKind::Range(excerpt(pattern));
    let (mut names, mut rest) = (vec![String::new()], pattern);
    while let Some((prefix, after)) = rest.split_once('[') {
        let (set, after) = after.split_once(']').ok_or_else(malformed)?;
        let mut numbers = Vec::new();
        for range in set.split(',').map(str::trim) {
            let (from, to) = range.split_once('-').unwrap_or((range, range));
            let (Ok(first), Ok(last)) = (from.parse::<u32>(), to.parse::<u32>()) else {
                return Err(malformed());
            };
            if first > last || names[0].len() + prefix.len() + from.len() > NAME_BYTES_MAX {
                return Err(malformed());
            }
            if (numbers.len() + (last - first) as usize + 1) * names.len() > ENTRIES_MAX {
                return Err(HostListErrorKind::TooMany);
            }
            numbers.extend((first..=last).map(|number| format!("{number:0width$}", width = from.len())));
        }
        names = names
            .iter()
            .flat_map(|name| numbers.iter().map(move |number| format!("{name}{prefix}{number}")))
            .collect();
        rest = after;
    }
    if rest.len() > NAME_BYTES_MAX {
        return Err(malformed());
    }
    Ok(names.into_iter().map(|name| name + rest).collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    pub fn view() -> View {
        let names = ["node1", "node2", "node3.site", "twin.a", "twin.b"];
        let node = |(id, name): (u32, &str)| Node {
            id,
            name: name.into(),
            state: admin::wire::NodeState::Up.into(),
            ..Node::default()
        };
        View { nodes: (1..).zip(names).map(node).collect(), ..View::default() }
    }

    fn read(bytes: impl AsRef<[u8]>) -> Result<Vec<(u32, u32)>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let hosts = Resolver::new(&view(), NodeId(1)).file(file.path()).map_err(|error| error.to_string())?;
        Ok(hosts.iter().map(|host| (host.node.0, host.slots.unwrap())).collect())
    }

    #[test]
    fn files_read_the_same_however_they_were_saved() {
        for text in [
            "node3:2\nnode1\nnode2\n",
            "\u{feff}# mine\r\n\r\n\tNODE3\tSlots = 2 # big\r\nnode1.example.org.\r\n2",
            "node3.site : 2\rnode[1-2]\r",
            "node3*2, localhost\u{a0}node2 max_slots=1",
        ] {
            assert_eq!(read(text).unwrap(), [(3, 2), (1, 1), (2, 1)], "{text:?}");
            let utf16: Vec<u8> =
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(read(utf16), read(text));
        }
        assert_eq!(expand("r[1,3]n[09-10]").unwrap(), ["r1n09", "r1n10", "r3n09", "r3n10"]);
    }

    #[test]
    fn errors_give_the_line() {
        for (line, problem) in [
            ("node3.other", "no node"),
            ("twin", "several"),
            ("node1:0", "slot count"),
            ("node1 2", "NAME:SLOTS"),
            ("slots=2", "setting"),
            ("node[2-1]", "range"),
            ("node[1-4000000000]", "more than"),
        ] {
            let error = read(format!("node1\n\n{line}\n")).unwrap_err();
            assert!(error.contains("line 3") && error.contains(problem), "{error}");
        }
        assert!(read("# nothing\n").unwrap_err().contains("no host"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn any_text_is_a_list_or_an_error(text in "(node|slots|[1-3]|[\\[\\],:=*# \n\r.é-]){0,12}") {
            prop_assert!(read(text).iter().flatten().all(|&(node, slots)| (1..=3).contains(&node) && slots > 0));
        }
    }
}
