//! Refuses levelling over a bond that rewrites the source of the frames that it sends.
//!
//! A backend accepts forwarded packets only from the director's one Ethernet address. The modes balance-tlb and
//! balance-alb replace it by that of the port that they choose, so some connections would hang.

use super::Problem;
use crate::rules::Link;
use std::path::Path;
use std::{fs, io};

const REWRITING_MODES: [&str; 2] = ["balance-tlb", "balance-alb"];

pub fn check(link: &Link) -> Result<(), Problem> {
    let directory = Path::new("/sys/class/net").join(&link.name);
    // In a local cluster, sysfs shows the host's interfaces instead of the node's.
    let is_ours = fs::read_to_string(directory.join("ifindex"))
        .is_ok_and(|index| index.trim().parse() == Ok(link.index));
    let Some(mode) = rewriting_mode(&directory).filter(|_| is_ours) else { return Ok(()) };
    Err(Problem::Io(io::Error::other(format!(
        "{} sends through a bond in mode {mode}, which cannot level ports; use 802.3ad or active-backup",
        link.name
    ))))
}

/// Looks at an interface's directory in sysfs, and at those below it, as below a VLAN or a bridge.
fn rewriting_mode(interface: &Path) -> Option<&'static str> {
    let mode = fs::read_to_string(interface.join("bonding/mode")).unwrap_or_default();
    REWRITING_MODES.into_iter().find(|known| mode.starts_with(known)).or_else(|| {
        let entries = fs::read_dir(interface).ok()?.flatten();
        let mut lower = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("lower_"));
        lower.find_map(|entry| rewriting_mode(&entry.path()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewriting_bond_is_found_below_a_vlan() {
        let vlan = tempfile::tempdir().unwrap();
        let bonding = vlan.path().join("lower_bond0/bonding");
        fs::create_dir_all(&bonding).unwrap();
        let found = ["balance-tlb 5\n", "balance-alb 6\n", "802.3ad 4\n", "active-backup 1\n"].map(|mode| {
            fs::write(bonding.join("mode"), mode).unwrap();
            rewriting_mode(vlan.path())
        });
        assert_eq!(found, [Some("balance-tlb"), Some("balance-alb"), None, None]);
    }
}
