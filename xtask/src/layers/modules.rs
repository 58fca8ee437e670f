//! The layer check inside `pm`: a module imports only those that precede it in the table of its design document.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::Error;

const DESIGN: &str = "docs/design/processes.md";
const SOURCES: &str = "pm/src";
/// The folder whose modules are listed one by one. The crate's root exports them.
const GROUP: &str = "pid_space";
/// These files only declare modules and aliases, and may name any module.
const EXEMPT: [&str; 3] = ["lib", "compat", GROUP];

/// The violations in the tree at `root`.
pub fn violations(root: &Path) -> Result<Vec<String>, Error> {
    let read = |path: &Path| fs::read_to_string(path).map_err(Error::io(format!("read {}", path.display())));
    let (design, sources) = (read(&root.join(DESIGN))?, root.join(SOURCES));
    let (order, mut found) = (order(&design), Vec::new());
    for path in files_below(&sources).map_err(Error::io(format!("list {SOURCES}")))? {
        let name = path.strip_prefix(&sources).unwrap_or(&path).to_string_lossy();
        found.extend(violations_of(&order, &name, &read(&path)?));
    }
    Ok(found)
}

fn files_below(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        match entry?.path() {
            path if path.is_dir() => files.extend(files_below(&path)?),
            path => files.extend(path.extension().is_some_and(|ending| ending == "rs").then_some(path)),
        }
    }
    Ok(files)
}

/// The modules in the third column of the table's rows, which begin with a layer's number.
fn order(design: &str) -> Vec<&str> {
    let rows = design.lines().filter(|line| super::row(line).is_some());
    rows.filter_map(|row| row.split('|').nth(3)).flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

fn first_name(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap_or_default()
}

/// `file` is the path below the crate's `src`.
fn violations_of(order: &[&str], file: &str, text: &str) -> Vec<String> {
    let inner = file.strip_prefix(&format!("{GROUP}/")).unwrap_or(file);
    let rank = |module: &str| order.iter().position(|listed| *listed == module);
    let own = first_name(inner);
    if EXEMPT.contains(&own) {
        return Vec::new();
    }
    if rank(own).is_none() {
        return vec![format!("{SOURCES}/{file}: {own} is not in the layer table of {DESIGN}")];
    }
    // In a module's own file, `super` leads to the other modules too.
    let starts: &[&str] = if inner.contains('/') { &["crate::"] } else { &["crate::", "super::"] };
    let (mut found, mut is_test) = (Vec::new(), false);
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim_start().starts_with("//")) {
        is_test |= line.starts_with("mod ") && line.ends_with("tests {");
        for path in
            starts.iter().take(if is_test { 1 } else { 2 }).flat_map(|start| line.split(start).skip(1))
        {
            let in_group = path.strip_prefix(&format!("{GROUP}::"));
            let path = in_group.unwrap_or(path);
            let other = first_name(path);
            let is_constant = in_group.is_some() && other.starts_with(char::is_uppercase);
            if other != "compat" && !is_constant && rank(other).is_none_or(|other| Some(other) > rank(own)) {
                let other = if other.is_empty() { "several modules in one statement" } else { other };
                found.push(format!("{SOURCES}/{file}:{number}: {own} may not import {other}"));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_modules_may_be_imported() {
        let order = order("| 0 | `a/` | `a` | not `d` |\n| 1 | `pid_space/` | `b`, `c` | x |\n| `e` | x |\n");
        assert_eq!(order, ["a", "b", "c"]);
        let text = "use crate::a::X;\n// crate::c\nlet y = crate::b::y() + crate::pid_space::c::y();\nuse crate::{a, c};\n\
                    use super::c;\nuse crate::compat::b::*;\nmod tests {\n    use super::*;\n}\n";
        assert_eq!(
            violations_of(&order, "pid_space/b.rs", text),
            [
                "pm/src/pid_space/b.rs:3: b may not import c",
                "pm/src/pid_space/b.rs:4: b may not import several modules in one statement",
                "pm/src/pid_space/b.rs:5: b may not import c",
            ]
        );
        assert_eq!(violations_of(&order, "a/x.rs", "use super::b;\nuse crate::b;").len(), 1);
        assert!(violations_of(&order, "d.rs", "")[0].contains("not in the layer table"));
    }
}
