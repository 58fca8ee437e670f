//! The layer check: a crate depends only on crates of lower layers in the table of ARCHITECTURE.md.

mod filesystem;
mod imports;
mod modules;

use std::collections::BTreeMap;

use crate::error::Error;
use crate::paths::root;
use crate::workspace::{self, Package};

/// Directories of development tools. They may use any crate, and no product crate may use them.
const TOOLS: [&str; 4] = ["tests", "benches", "xtask", "examples"];

/// Checks the workspace against the table, and the modules of `pm` and `lustre-like-fs` against theirs.
pub fn check() -> Result<(), Error> {
    let table =
        std::fs::read_to_string(root().join("ARCHITECTURE.md")).map_err(Error::io("read ARCHITECTURE.md"))?;
    let mut found = violations(&table, &workspace::packages("normal,build")?);
    found.extend(modules::violations(&root())?);
    found.extend(filesystem::violations(&root())?);
    if found.is_empty() { Ok(()) } else { Err(Error::check("the layer check failed", found.join("\n"))) }
}

/// The crate and the layer of a table row.
fn row(line: &str) -> Option<(&str, u32)> {
    let (layer, rest) = line.strip_prefix("| ")?.split_once(" | ")?;
    Some((rest.split('`').nth(1)?, layer.parse().ok()?))
}

fn violations(architecture: &str, packages: &[Package]) -> Vec<String> {
    let layers: BTreeMap<&str, u32> = architecture.lines().filter_map(row).collect();
    let mut found = Vec::new();
    for Package { name, directory, dependencies } in packages {
        if TOOLS.iter().any(|tool| directory.starts_with(tool)) {
            continue;
        }
        let Some(own) = layers.get(name.as_str()) else {
            found.push(format!("{name} has no row in the layer table of ARCHITECTURE.md"));
            continue;
        };
        let wrong =
            dependencies.iter().filter(|other| layers.get(other.as_str()).is_none_or(|layer| layer >= own));
        found.extend(wrong.map(|other| format!("{name} (layer {own}) may not depend on {other}")));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_downward_dependencies_pass() {
        let table = "| 0 | `a` | x |\n| 1 | [`b`](b) | x |\n| 1 | `c` | x |\n| 2 | `d` | x |\n";
        let tree = "0b (/r/b)\n1a (/r/a)\n1c (/r/c)\n1d (/r/d)\n1t (/r/tests)\n0t (/r/tests)\n1d (/r/d)\n0new (/r/new)";
        assert_eq!(
            violations(table, &workspace::parse(tree, "/r".as_ref())),
            [
                "b (layer 1) may not depend on c",
                "b (layer 1) may not depend on d",
                "b (layer 1) may not depend on t",
                "new has no row in the layer table of ARCHITECTURE.md"
            ]
        );
    }
}
