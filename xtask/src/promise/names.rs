//! The names that scripts and files rely on: JSON fields, the keys and values of configuration files, and metrics.
//!
//! They are read from the source, because many appear only in rare states of a cluster. A claim lists the names of one
//! object, enum or metric, and holds while one of today's has them all, wherever its code has moved. The subjects are:
//!
//! - `output`: an object in `json!`, a list of `("name", json!(..))`, `object["name"] = ..`, or a `Serialize` type.
//! - `input`: a `Deserialize` type. A key that cannot be left out ends with `!`, and no such key may be added.
//! - `metrics`: a call of `gauge` or `counter`, with the name and the labels.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::record::Fact;
use crate::error::Error;

pub const SUBJECTS: [&str; 3] = ["output", "input", "metrics"];
/// Files and directories that are not part of the product. A type in `compat.rs` must not stand in for its successor.
const IGNORED: [&str; 9] =
    ["target", "tests", "tests.rs", "benches", "examples", "fuzz", "packaging", "xtask", "compat.rs"];

/// The facts of all source files below `directory`.
pub fn facts(directory: &Path) -> Result<BTreeSet<Fact>, Error> {
    let failed = |path: &Path| Error::io(format!("read {}", path.display()));
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(directory).map_err(failed(directory))? {
        let entry = entry.map_err(failed(directory))?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || name.ends_with("_tests.rs") || IGNORED.contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().map_err(failed(&path))?.is_dir() {
            found.extend(facts(&path)?);
        } else if name.ends_with(".rs") {
            let source = std::fs::read_to_string(&path).map_err(failed(&path))?;
            if ["serde", "json!", "\"ssi_"].iter().any(|word| source.contains(word)) {
                let not_rust = |error: proc_macro2::LexError| {
                    Error::check(format!("{} is not Rust", path.display()), error.to_string())
                };
                let mut scanner = Scanner::default();
                scanner.scan(source.parse().map_err(not_rust)?, false);
                found.extend(scanner.found);
            }
        }
    }
    Ok(found)
}

/// Why `fact` does not hold among the `current` facts, if so.
pub fn violation(fact: &Fact, current: &BTreeSet<Fact>) -> Option<String> {
    let released: Vec<&str> = fact.claim.split(' ').collect();
    let differences = |other: &Fact| {
        let names: Vec<&str> = other.claim.split(' ').collect();
        let is_known = |name: &&str| names.iter().any(|own| own.trim_end_matches('!') == *name);
        let gone = released.iter().map(|name| name.trim_end_matches('!')).filter(|name| !is_known(name));
        let gone: Vec<_> = gone.map(|name| format!("`{name}` is gone")).collect();
        let required =
            names.iter().filter(|name| !released.contains(name)).filter_map(|name| name.strip_suffix('!'));
        (
            gone.len(),
            gone.into_iter()
                .chain(required.map(|name| format!("`{name}` is now required")))
                .collect::<Vec<_>>(),
        )
    };
    let others = current.iter().filter(|other| other.subject == fact.subject);
    match others.map(differences).min_by_key(|(gone, all)| (*gone, all.len())) {
        Some((_, closest)) => Some(closest.join(", ")).filter(|text| !text.is_empty()),
        None => Some("it is gone".into()),
    }
}

#[derive(Default)]
struct Scanner {
    found: Vec<Fact>,
    /// The strings in the latest `let NAME = [..]` of each name, for the labels of metrics.
    arrays: BTreeMap<String, Vec<String>>,
}

impl Scanner {
    fn add(&mut self, subject: &str, names: Vec<String>) {
        if !names.is_empty() {
            self.found.push(Fact::new(subject, names.join(" ")));
        }
    }

    fn scan(&mut self, stream: TokenStream, in_json: bool) {
        let tokens: Vec<_> = stream.into_iter().collect();
        // The attributes of the item that the scan is in.
        let mut attributes = String::new();
        for (at, token) in tokens.iter().enumerate() {
            let before = |distance| at.checked_sub(distance).map(|at| word(&tokens[at])).unwrap_or_default();
            let after = |distance| tokens.get(at + distance).map(word).unwrap_or_default();
            let TokenTree::Group(group) = token else {
                if word(token) == ";" {
                    attributes.clear();
                }
                continue;
            };
            let (parts, previous) = (elements(group.stream()), before(1));
            match group.delimiter() {
                Delimiter::Bracket if previous == "#" => attributes += &compact(token),
                Delimiter::Brace if attributes.contains("[cfg(test)]") => {
                    attributes.clear();
                    continue;
                }
                Delimiter::Brace if in_json => {
                    let keys = parts.iter().filter(|part| part.get(1).is_some_and(|next| word(next) == ":"));
                    self.add("output", keys.filter_map(|part| string(&part[0])).collect());
                }
                Delimiter::Brace => self.serde_type(&std::mem::take(&mut attributes), &parts),
                Delimiter::Bracket if after(1) == "=" && after(2) != "=" && after(2) != ">" => {
                    self.add("output", strings(&parts));
                }
                Delimiter::Bracket => {
                    if previous == "=" {
                        self.arrays.insert(before(2), strings(&parts));
                    }
                    if compact(token).contains("\",json!") {
                        let key = |part: &Vec<TokenTree>| string(contents(&part[0]).first()?.first()?);
                        self.add("output", parts.iter().filter_map(key).collect());
                    }
                }
                _ if previous == "gauge" || previous == "counter" => self.metric(previous.clone(), &parts),
                _ => {}
            }
            self.scan(group.stream(), in_json || (previous == "!" && before(2) == "json"));
        }
    }

    fn metric(&mut self, kind: String, arguments: &[Vec<TokenTree>]) {
        let Some(name) = arguments.first().and_then(|first| string(&first[0])) else { return };
        let labels = match arguments.last().map(Vec::as_slice) {
            Some([and, TokenTree::Ident(name)]) if word(and) == "&" => {
                self.arrays.get(&name.to_string()).cloned()
            }
            Some([and, array]) if word(and) == "&" => Some(strings(&contents(array))),
            _ => None,
        };
        self.add("metrics", [vec![name, kind], labels.unwrap_or_default()].concat());
    }

    /// Adds the fields or variants of a type with these attributes.
    fn serde_type(&mut self, attributes: &str, members: &[Vec<TokenTree>]) {
        if !attributes.contains("erialize") || has_flag(attributes, "untagged") {
            return;
        }
        let (mut written, mut read) = (Vec::new(), Vec::new());
        for member in members {
            let own: String = member.iter().map(compact).filter(|text| text.starts_with("[serde(")).collect();
            let words: Vec<_> =
                member.iter().map(word).filter(|word| !["", "#", "pub"].contains(&word.as_str())).collect();
            let Some(name) = words.first().filter(|_| !has_flag(&own, "skip")) else { continue };
            let renamed = || rename(name.trim_start_matches("r#"), values(attributes, "rename_all").next());
            let name = values(&own, "rename").next().map_or_else(renamed, String::from);
            let is_field = words.get(1).is_some_and(|colon| colon == ":");
            let is_option = words.get(2).is_some_and(|of| of == "Option");
            let is_required =
                is_field && !is_option && !has_flag(&own, "default") && !has_flag(attributes, "default");
            read.push(format!("{name}{}", if is_required { "!" } else { "" }));
            read.extend(values(&own, "alias").map(String::from));
            written.extend((!has_flag(&own, "skip_serializing")).then_some(name));
        }
        for (derive, subject, names) in [("Serialize", "output", written), ("Deserialize", "input", read)] {
            if attributes.contains(&format!("{derive},")) || attributes.contains(&format!("{derive})")) {
                self.add(subject, names);
            }
        }
    }
}

/// The text of a token; nothing for a group.
fn word(token: &TokenTree) -> String {
    if matches!(token, TokenTree::Group(_)) { String::new() } else { token.to_string() }
}

/// The text of a token or a group, without spaces. A doc comment is left out.
fn compact(token: &TokenTree) -> String {
    Some(token.to_string().replace(' ', "")).filter(|text| !text.starts_with("[doc=")).unwrap_or_default()
}

fn string(token: &TokenTree) -> Option<String> {
    Some(word(token).strip_prefix('"')?.strip_suffix('"')?.into())
}

/// The elements that are nothing but a string.
fn strings(elements: &[Vec<TokenTree>]) -> Vec<String> {
    elements.iter().filter(|element| element.len() == 1).filter_map(|element| string(&element[0])).collect()
}

fn contents(token: &TokenTree) -> Vec<Vec<TokenTree>> {
    if let TokenTree::Group(group) = token { elements(group.stream()) } else { Vec::new() }
}

/// The tokens between commas, except those in the generic arguments of a field's type. No element is empty.
fn elements(stream: TokenStream) -> Vec<Vec<TokenTree>> {
    let (mut all, mut depth) = (vec![Vec::<TokenTree>::new()], 0u32);
    for token in stream {
        let Some(last) = all.last_mut() else { break };
        match word(&token).as_str() {
            "," if depth == 0 => {
                all.push(Vec::new());
                continue;
            }
            "<" if last.last().is_some_and(|name| word(name).starts_with(char::is_uppercase)) => depth += 1,
            ">" => depth = depth.saturating_sub(1),
            _ => {}
        }
        last.push(token);
    }
    all.retain(|element| !element.is_empty());
    all
}

/// The options in the `serde` attributes among `attributes`.
fn options(attributes: &str) -> impl Iterator<Item = &str> {
    attributes
        .split("[serde(")
        .skip(1)
        .flat_map(|rest| rest.split(")]").next().unwrap_or_default().split(','))
}

fn has_flag(attributes: &str, name: &str) -> bool {
    options(attributes).any(|option| option.split('=').next() == Some(name))
}

fn values<'a>(attributes: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    options(attributes)
        .filter_map(move |option| option.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
}

/// Applies a rule of `rename_all`. Any other rule becomes part of the name, so that a change of it is noticed too.
fn rename(name: &str, rule: Option<&str>) -> String {
    let letter = |(at, letter): (usize, char)| {
        if at > 0 && letter.is_uppercase() { format!("_{letter}") } else { letter.into() }
    };
    let snake_case = name.char_indices().map(letter).collect::<String>().to_lowercase();
    match rule {
        None => name.into(),
        Some("lowercase") => name.to_lowercase(),
        Some("snake_case") => snake_case,
        Some("kebab-case") => snake_case.replace('_', "-"),
        Some(other) => format!("{name}/{other}"),
    }
}
