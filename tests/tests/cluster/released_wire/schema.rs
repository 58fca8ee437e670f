//! A protobuf schema, its text form, and the comparison of two schemas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// Messages and enums by Rust path. The fields of a oneof are listed in its message.
pub type Schema = BTreeMap<String, Fields>;
/// Fields by tag, or an enum's variants by value.
pub type Fields = BTreeMap<i32, Field>;

#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    pub name: String,
    /// The protobuf type and labels, such as `uint32,repeated`; `value` for an enum's variant.
    pub kind: String,
    /// The path of the field's message or enum.
    pub target: Option<String>,
}

/// One line per type, then an indented `TAG NAME KIND [TARGET]` per field.
pub fn format(schema: &Schema) -> String {
    let mut text = String::new();
    for (path, fields) in schema {
        writeln!(text, "{path}").unwrap();
        for (tag, Field { name, kind, target }) in fields {
            let line = format!("  {tag} {name} {kind} {}", target.as_deref().unwrap_or_default());
            writeln!(text, "{}", line.trim_end()).unwrap();
        }
    }
    text
}

pub fn parse(text: &str) -> Schema {
    let mut types: Vec<(String, Fields)> = Vec::new();
    for line in text.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [path] => types.push((path.into(), Fields::new())),
            [tag, name, kind, ref target @ ..] => {
                let target = target.first().map(|path| path.to_string());
                let field = Field { name: name.into(), kind: kind.into(), target };
                types.last_mut().unwrap().1.insert(tag.parse().unwrap(), field);
            }
            _ => panic!("invalid schema line: {line}"),
        }
    }
    types.into_iter().collect()
}

/// Every change that a released peer would notice. Additions and renames are allowed.
///
/// The comparison starts at the roots, the released types that no other type contains, and follows the tags from there.
pub fn incompatibilities(released: &Schema, current: &Schema) -> Vec<String> {
    let nested: BTreeSet<_> = released
        .iter()
        .flat_map(|(path, fields)| {
            fields.values().filter_map(move |field| field.target.as_ref().filter(|target| *target != path))
        })
        .collect();
    let roots = released.iter().filter(|(path, _)| !nested.contains(path));
    let mut pending: Vec<_> =
        roots.map(|(path, fields)| (path, most_similar(path, fields, current))).collect();
    let (mut compared, mut problems) = (BTreeSet::new(), Vec::new());
    while let Some((old_path, new_path)) = pending.pop() {
        if !compared.insert((old_path, new_path)) {
            continue;
        }
        let fields = &current[new_path];
        for (tag, old) in &released[old_path] {
            let moved = fields.iter().find(|(other, new)| *other != tag && new.name == old.name);
            let problem = match (fields.get(tag), moved) {
                (_, Some((other, _))) => format!("is now number {other}"),
                (None, _) => "is gone".into(),
                (Some(new), _) if new.kind != old.kind => format!("was {}, is now {}", old.kind, new.kind),
                (Some(new), _) => {
                    pending.extend(old.target.as_ref().zip(new.target.as_ref()));
                    continue;
                }
            };
            problems.push(format!("{old_path} (compared with {new_path}): {tag} `{}` {problem}", old.name));
        }
    }
    let reached: BTreeSet<_> = compared.into_iter().map(|(path, _)| path).collect();
    if problems.is_empty() {
        let missed = released.keys().filter(|path| !reached.contains(path));
        problems.extend(missed.map(|path| format!("{path} is not reachable from any root")));
    }
    problems
}

/// Finds a root after it was moved or renamed: the type that shares the most tags, field names and path segments with it.
fn most_similar<'a>(path: &str, fields: &Fields, current: &'a Schema) -> &'a String {
    let similarity = |(other_path, others): &(&String, &Fields)| {
        let pairs = || fields.iter().filter_map(|(tag, old)| Some((old, others.get(tag)?)));
        let kinds = pairs().filter(|(old, new)| old.kind == new.kind).count();
        let names = pairs().filter(|(old, new)| old.name == new.name).count();
        let segments =
            path.split("::").filter(|segment| other_path.split("::").any(|other| other == *segment));
        (kinds + names + 2 * segments.count(), std::cmp::Reverse(others.len()))
    };
    current.iter().max_by_key(similarity).unwrap().0
}
