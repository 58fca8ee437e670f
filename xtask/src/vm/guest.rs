//! The guest side of the virtual machine: its initramfs, its network, the scripts that it runs, and their report.
//!
//! Invariant: init's control lines are distinguished from script output by a prefix. A script whose end was not reported has no
//! exit code.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use super::cpio::Archive;
use crate::error::Error;

const INIT: &str = include_str!("init.sh");
/// The prefix of init's control lines.
const CONTROL_PREFIX: &str = "ssi-vm: ";
/// Each node's network rails: the name, and the second byte of the addresses.
const RAILS: [(char, u32); 2] = [('a', 77), ('b', 78)];
/// Enough for an RDMA packet of 4096 bytes with all its headers.
const MTU: u32 = 4_200;

/// A shell script that runs in the guest.
#[derive(Debug, Clone)]
pub struct GuestScript {
    /// The name in reports.
    pub title: String,
    /// The script's text, run by the shell of the guest's root filesystem.
    pub line: String,
    /// The guest kills the script after this long.
    pub timeout: Duration,
}

/// The output and exit code of a script.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct ScriptResult {
    /// The script's standard output and error, interleaved.
    pub text: String,
    /// 137 after a timeout. `None` if the machine stopped before the script did.
    pub code: Option<i32>,
}

/// Builds the initramfs from the programs and modules in `kernel`, and the scripts.
pub fn initramfs(
    kernel: &Path,
    nodes: u32,
    scripts: &[GuestScript],
    kept: &[&Path],
) -> Result<Vec<u8>, Error> {
    let read = |path: &Path| fs::read(path).map_err(Error::io(format!("read {}", path.display())));
    let mut archive = Archive::new();
    for directory in ["bin", "dev", "host", "job", "modules", "proc", "sys"] {
        archive.directory(directory);
    }
    archive.file("init", INIT.as_bytes());
    archive.file("bin/busybox", &read(&kernel.join("busybox"))?);
    let order = read(&kernel.join("order"))?;
    for module in String::from_utf8_lossy(&order).lines() {
        archive.file(&format!("modules/{module}"), &read(&kernel.join(module))?);
    }
    archive.file("modules/order", &order);
    archive.file("job/nodes", format!("{nodes}\n").as_bytes());
    archive.file("job/network", network(nodes).as_bytes());
    archive.file("job/devices", devices(nodes).as_bytes());
    let kept: String = kept.iter().map(|path| format!("{}\n", path.display())).collect();
    archive.file("job/kept", kept.as_bytes());
    let mut list = String::new();
    for (at, script) in scripts.iter().enumerate() {
        let _ = writeln!(list, "{at} {}", script.timeout.as_secs().max(1));
        archive.file(&format!("job/part{at}"), script.line.as_bytes());
    }
    archive.file("job/parts", list.as_bytes());
    Ok(archive.finish())
}

/// Commands for `ip -batch`: one bridge for each rail, and a veth pair from it to each node.
///
/// All nodes share one network namespace, because rxe supports no other. A packet to a local address would never cross the
/// bridge, so sockets bound to a device (only rxe binds) look up their route in that device's table, before the table of local
/// addresses.
fn network(nodes: u32) -> String {
    let mut batch = String::from("link set lo up\nrule add pref 100 lookup local\nrule del pref 0\n");
    for (rail, net) in RAILS {
        let _ = writeln!(batch, "link add sw{rail} type bridge\nlink set sw{rail} up");
        for node in 1..=nodes {
            let (device, table) = (format!("e{node}{rail}"), net * 10 + node);
            let _ = writeln!(
                batch,
                "link add {device} address {mac} mtu {MTU} type veth peer name p{node}{rail} mtu {MTU}\n\
                 link set p{node}{rail} master sw{rail} up\n\
                 addr add 10.{net}.0.{node}/24 dev {device}\n\
                 link set {device} up\n\
                 route add 10.{net}.0.0/24 dev {device} table {table}\n\
                 rule add pref {pref} oif {device} ipproto udp lookup {table}",
                mac = hardware_address(net, node),
                pref = net - 70 + node * 2,
            );
            for other in (1..=nodes).filter(|other| *other != node) {
                let mac = hardware_address(net, other);
                let _ =
                    writeln!(batch, "neigh add 10.{net}.0.{other} lladdr {mac} dev {device} nud permanent");
            }
        }
    }
    batch
}

fn hardware_address(net: u32, node: u32) -> String {
    format!("02:00:00:00:{net}:{node:02}")
}

/// Commands for `rdma -b`: one rxe device for each link.
fn devices(nodes: u32) -> String {
    let cables = RAILS.iter().flat_map(|(rail, _)| (1..=nodes).map(move |node| format!("{node}{rail}")));
    cables.map(|cable| format!("link add rxe{cable} type rxe netdev e{cable}\n")).collect()
}

/// Quotes a word for the shell.
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    format!("'{}'", word.as_ref().to_string_lossy().replace('\'', r"'\''"))
}

/// Splits the guest's output into the results of its scripts.
pub struct ReportParser {
    outcomes: Vec<ScriptResult>,
    current: Option<usize>,
    /// The output outside of any script.
    pub stray: String,
}

impl ReportParser {
    /// A parser for this many scripts.
    pub fn new(scripts: usize) -> Self {
        Self { outcomes: vec![ScriptResult::default(); scripts], current: None, stray: String::new() }
    }

    /// Consumes one line. If a script printed it, returns the script's index and the line.
    pub fn line<'a>(&mut self, line: &'a str) -> Option<(usize, &'a str)> {
        if let Some(control) = line.strip_prefix(CONTROL_PREFIX) {
            self.note(control);
            return None;
        }
        let text = match self.current {
            Some(at) => &mut self.outcomes[at].text,
            None => &mut self.stray,
        };
        text.push_str(line);
        text.push('\n');
        self.current.map(|at| (at, line))
    }

    fn note(&mut self, control: &str) {
        let words: Vec<&str> = control.split_whitespace().collect();
        let script = words.get(1).and_then(|at| at.parse().ok()).filter(|at| *at < self.outcomes.len());
        match (words.first().copied(), script) {
            (Some("begin"), script) => self.current = script,
            (Some("end"), Some(script)) => {
                let outcome = &mut self.outcomes[script];
                outcome.code = words.get(2).and_then(|code| code.parse().ok());
                // Drop the newline that init always prints before a control line.
                if outcome.text.ends_with("\n\n") || outcome.text == "\n" {
                    outcome.text.pop();
                }
                self.current = None;
            }
            _ => {}
        }
    }

    /// The index of the running script.
    pub fn current(&self) -> Option<usize> {
        self.current
    }

    /// The result of every script.
    pub fn outcomes(self) -> Vec<ScriptResult> {
        self.outcomes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(scripts: usize, text: &str) -> Vec<ScriptResult> {
        let mut report = ReportParser::new(scripts);
        text.lines().for_each(|line| {
            report.line(line);
        });
        report.outcomes()
    }

    #[test]
    fn outputs_and_exit_codes_find_their_parts() {
        let text = "qemu: a warning\nssi-vm: begin 0\none\ntwo\n\nssi-vm: end 0 0\nssi-vm: begin 1\nhalf\nssi-vm: end 1 7\n";
        let outcomes = report(2, text);
        assert_eq!(outcomes[0], ScriptResult { text: "one\ntwo\n".into(), code: Some(0) });
        assert_eq!(outcomes[1], ScriptResult { text: "half\n".into(), code: Some(7) });
    }

    #[test]
    fn a_part_that_did_not_end_has_no_code() {
        let outcomes = report(2, "ssi-vm: begin 0\nxyz\n");
        assert_eq!(outcomes[0], ScriptResult { text: "xyz\n".into(), code: None });
        assert_eq!(outcomes[1].code, None);
        assert_eq!(report(1, "ssi-vm: end 9 0\nssi-vm: begin\nssi-vm:\n")[0].code, None);
    }

    #[test]
    fn what_a_part_prints_is_passed_on_with_its_part() {
        let mut report = ReportParser::new(1);
        assert_eq!(report.line("early"), None);
        assert_eq!(report.line("ssi-vm: begin 0"), None);
        assert_eq!(report.line("text"), Some((0, "text")));
        assert_eq!(report.stray, "early\n");
    }

    #[test]
    fn every_cable_has_its_own_address_table_and_device() {
        let (network, devices) = (network(3), devices(3));
        assert_eq!(devices.lines().count(), 6);
        assert!(devices.contains("link add rxe3b type rxe netdev e3b\n"), "{devices}");
        for script in ["addr add 10.78.0.3/24 dev e3b", "oif e3b ipproto udp lookup 783", "table 783"] {
            assert!(network.contains(script), "{script} in {network}");
        }
        let rules: Vec<&str> = network.lines().filter(|line| line.starts_with("rule add")).collect();
        let preferences: std::collections::BTreeSet<&str> =
            rules.iter().filter_map(|rule| rule.split(' ').nth(3)).collect();
        assert_eq!(preferences.len(), rules.len(), "{rules:?}");
    }

    #[test]
    fn a_word_with_a_quote_is_one_word() {
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
