//! The layer check inside `lustre-like-fs`: a folder imports only lower layers of the table in its design document, and
//! the modules in a folder form no circle. A module and its own submodules count as one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::imports::{ReadFile, imports};
use crate::error::Error;

const DESIGN: &str = "docs/design/filesystem.md";
const SOURCES: &str = "lustre-like-fs/src";

/// The violations in the tree at `root`.
pub fn violations(root: &Path) -> Result<Vec<String>, Error> {
    let read =
        |file: &str| std::fs::read_to_string(root.join(file)).map_err(Error::io(format!("read {file}")));
    let found = violations_of(&read(DESIGN)?, &|file| read(&format!("{SOURCES}/{file}")))?;
    Ok(found.into_iter().map(|line| format!("{SOURCES}/{line}; see {DESIGN}")).collect())
}

fn violations_of(design: &str, read: ReadFile) -> Result<BTreeSet<String>, Error> {
    let layers: BTreeMap<&str, u32> = design.lines().filter_map(super::row).collect();
    let (mut found, mut neighbours) = (BTreeSet::new(), BTreeMap::new());
    for (from, to) in imports(read)? {
        let Some(depth) = from.iter().zip(&to).position(|(own, other)| own != other) else { continue };
        let (file, own, other) = (from.join("/"), from[..=depth].join("::"), to[..=depth].join("::"));
        if from[0] == "compat" || to[0] == "compat" {
            continue;
        }
        if depth > 0 {
            neighbours.insert((own, other), file);
            continue;
        }
        found.extend(match (layers.get(&*own), layers.get(&*other)) {
            (None, _) => Some(format!("{own}.rs: {own} is not in the layer table")),
            (_, None) => Some(format!("{other}.rs: {other} is not in the layer table")),
            (upper, lower) => (upper <= lower).then(|| format!("{file}.rs: {own} may not import {other}")),
        });
    }
    for ((own, other), file) in &neighbours {
        let (mut reached, mut pending) = (BTreeSet::new(), vec![other]);
        while let Some(next) = pending.pop() {
            let imported = neighbours.keys().filter(|(from, _)| from == next).map(|(_, to)| to);
            pending.extend(imported.filter(|to| reached.insert(*to)));
        }
        found.extend(
            reached.contains(own).then(|| format!("{file}.rs: its import of {other} is part of a circle")),
        );
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(source: &str) -> Vec<String> {
        let table = "| 0 | `a` | x |\n| 1 | `b` | x |\n| 1 | `c` | x |\n";
        Vec::from_iter(violations_of(table, &|_| Ok(source.into())).unwrap())
    }

    #[test]
    fn only_lower_layers_may_be_imported_outside_of_tests() {
        let source = "pub use b::B; mod compat { use crate::c; } #[cfg(test)] mod sim;
            mod a { use crate::compat::*; #[cfg(test)] use crate::c; fn f() { crate::B::new() } }
            mod b { use crate::{a::f, c::{self}}; struct B; } mod c {} mod d { use super::a; }";
        assert_eq!(
            check(source),
            ["a.rs: a may not import b", "b.rs: b may not import c", "d.rs: d is not in the layer table"]
        );
    }

    #[test]
    fn a_circle_is_found_through_reexports_and_submodules() {
        let source = "mod a { pub use x::*; struct A;
            mod w { use super::{A, X}; } mod x { struct X; use super::y; } mod y { mod z { use crate::a::X; } } }";
        assert_eq!(
            check(source),
            [
                "a/x.rs: its import of a::y is part of a circle",
                "a/y/z.rs: its import of a::x is part of a circle"
            ]
        );
        assert!(check(&source.replace("use super::y;", "")).is_empty());
    }
}
