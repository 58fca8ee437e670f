//! The record of releases: one file in `xtask/released` for each, with the facts that no other file has.
//!
//! A line that is not indented is a subject, and each indented line below it is a claim about that subject. A claim
//! that begins with `lost` was broken by a later release, and is not checked. `program` and `names` define the claims.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use crate::error::Error;

/// One thing that a program may rely on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fact {
    /// For example `mod base::limits`, `type base::Time` or `metrics`.
    pub subject: String,
    /// For example `const NODES_MAX: u32` or `is Clone + Send`.
    pub claim: String,
}

impl Fact {
    pub fn new(subject: impl Into<String>, claim: impl Into<String>) -> Self {
        Self { subject: subject.into(), claim: claim.into() }
    }
}

/// A fact as the record has it.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    pub fact: Fact,
    /// The file's name and the line.
    pub place: String,
    pub is_lost: bool,
}

/// Reads all files of the record.
pub fn read(directory: &Path) -> Result<Vec<Entry>, Error> {
    let failed = |path: &Path| Error::io(format!("read {}", path.display()));
    let files = std::fs::read_dir(directory).and_then(|files| files.map(|file| Ok(file?.path())).collect());
    let files: BTreeSet<_> = files.map_err(failed(directory))?;
    let mut entries = Vec::new();
    for file in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "txt")) {
        let text = std::fs::read_to_string(file).map_err(failed(file))?;
        entries.extend(parse(&file.file_name().unwrap_or_default().to_string_lossy(), &text)?);
    }
    Ok(entries)
}

fn parse(file: &str, text: &str) -> Result<Vec<Entry>, Error> {
    let (mut entries, mut subject) = (Vec::new(), None);
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let (place, words) = (format!("{file}:{}", index + 1), line.trim());
        if words.is_empty() || words.starts_with('#') {
            continue;
        }
        if !line.starts_with(char::is_whitespace) {
            subject = Some(words);
            continue;
        }
        let subject =
            subject.ok_or_else(|| Error::check(format!("{place} has no subject above it"), line))?;
        let lost = words.strip_prefix("lost ");
        entries.push(Entry {
            fact: Fact::new(subject, lost.unwrap_or(words)),
            place,
            is_lost: lost.is_some(),
        });
    }
    Ok(entries)
}

/// The text of the file for `release`.
pub fn format(release: &str, facts: &BTreeSet<Fact>) -> String {
    let mut text = format!("# What {release} offered, beyond the other files here. See CONTRIBUTING.md.\n");
    let mut subject = "";
    for fact in facts {
        if fact.subject != subject {
            subject = &fact.subject;
            let _ = writeln!(text, "{subject}");
        }
        let _ = writeln!(text, "  {}", fact.claim);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_as_it_was_written() {
        let facts = [("mod a", "fn f()"), ("mod a", "use b"), ("type a::T", "is Send")];
        let facts: BTreeSet<_> = facts.map(|(subject, claim)| Fact::new(subject, claim)).into();
        let text = format("r", &facts).replace("  use b", "\tlost use b ");
        for text in [text.clone(), format!("\u{feff}{}", text.replace('\n', "\r\n"))] {
            let entries = parse("r.txt", &text).unwrap();
            assert!(entries.iter().map(|entry| &entry.fact).eq(&facts), "{entries:?}");
            let places: Vec<_> = entries.iter().map(|entry| (entry.place.as_str(), entry.is_lost)).collect();
            assert_eq!(places, [("r.txt:3", false), ("r.txt:4", true), ("r.txt:6", false)]);
        }
    }

    #[test]
    fn a_claim_needs_a_subject() {
        let message = parse("r.txt", "# r\n  fn f()\n").unwrap_err().to_string();
        assert!(message.contains("r.txt:2 has no subject"), "{message}");
    }
}
