//! Asks rustc which facts hold for crates that cargo has checked already.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::record::Fact;
use super::{TIMEOUT, program};
use crate::error::Error;
use crate::run::Cmd;

/// The broken facts, with the reason for each.
pub type Broken = BTreeMap<Fact, String>;

/// A rustc that knows a set of crates.
pub struct Compiler {
    rustc: Cmd,
    source: PathBuf,
}

impl Compiler {
    /// Uses the libraries of `check`, a `cargo check` or `cargo clippy` that prints its messages as JSON.
    pub fn after(check: Cmd, scratch: &Path) -> Result<Self, Error> {
        let messages = check.timeout(TIMEOUT).checked()?.text();
        let library = |line: &str| {
            let message: Value = serde_json::from_str(line).ok()?;
            // What build scripts and macros use is also compiled, and so has two files.
            let [Value::String(file)] = &message["filenames"].as_array()?[..] else { return None };
            let is_library =
                message["target"]["crate_types"][0] != "bin" && message["profile"]["test"] == false;
            let name = message["target"]["name"].as_str()?.replace('-', "_");
            (is_library && file.ends_with(".rmeta")).then(|| (name, PathBuf::from(file)))
        };
        // Each crate has a directory of its own, and rustc must also find the macros that the libraries use.
        let macros = |line: &str| {
            let message: Value = serde_json::from_str(line).ok()?;
            let directory = Path::new(message["filenames"][0].as_str()?).parent()?;
            let is_macro = message["target"]["crate_types"][0] == "proc-macro";
            is_macro.then(|| format!("-Ldependency={}", directory.display()))
        };
        let compiler = Self::new(&messages.lines().filter_map(library).collect::<Vec<_>>(), scratch)?;
        Ok(Self { rustc: compiler.rustc.args(messages.lines().filter_map(macros)), ..compiler })
    }

    /// Uses these crates, each with its metadata file, and writes its own files into `scratch`.
    pub fn new(libraries: &[(String, PathBuf)], scratch: &Path) -> Result<Self, Error> {
        std::fs::create_dir_all(scratch).map_err(Error::io(format!("create {}", scratch.display())))?;
        let source = scratch.join("offered.rs");
        let directories: BTreeSet<_> = libraries.iter().filter_map(|(_, file)| file.parent()).collect();
        let rustc = Cmd::new([std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into())])
            .args(
                "--edition=2024 --crate-type=lib --emit=metadata --error-format=short -Awarnings".split(' '),
            )
            .args(libraries.iter().map(|(name, file)| format!("--extern={name}={}", file.display())))
            .args(directories.iter().map(|directory| format!("-Ldependency={}", directory.display())))
            .args([Path::new("--out-dir"), scratch, &source])
            .timeout(TIMEOUT);
        Ok(Self { rustc, source })
    }

    /// Those of `facts` that do not hold.
    pub fn broken<'a>(&self, facts: impl IntoIterator<Item = &'a Fact>) -> Result<Broken, Error> {
        let mut lines: Vec<_> = facts.into_iter().map(|fact| (fact, program::line(fact))).collect();
        let mut broken = Broken::new();
        // An error in one pass of rustc hides those of later passes, so it runs until the rest compiles.
        loop {
            let text = lines.iter().fold(program::prelude(), |text, (_, line)| text + "\n" + line);
            std::fs::write(&self.source, text)
                .map_err(Error::io(format!("write {}", self.source.display())))?;
            let output = self.rustc.output()?;
            if output.status.success() {
                return Ok(broken);
            }
            let (messages, before) = (output.all(), lines.len());
            for (index, reason) in messages.lines().filter_map(error) {
                if let Some((fact, _)) = lines.get(index) {
                    broken.entry((*fact).clone()).or_insert_with(|| explain(reason));
                }
            }
            lines.retain(|(fact, _)| !broken.contains_key(fact));
            if lines.len() == before {
                return Err(Error::check(format!("rustc cannot check {}", self.source.display()), messages));
            }
        }
    }
}

/// The index of the fact and the text of a message such as `/a/offered.rs:2:17: error[E0432]: unresolved import`.
fn error(message: &str) -> Option<(usize, &str)> {
    let (line, rest) = message.split_once("offered.rs:")?.1.split_once(':')?;
    let reason = rest.split_once(": error")?.1.split_once(": ")?.1;
    Some((line.parse::<usize>().ok()?.checked_sub(2)?, reason))
}

/// Rewords the error of `exactly`, which names a trait that only the generated code has.
fn explain(reason: &str) -> String {
    let types = || reason.strip_prefix("the trait bound `")?.split_once(">` is not")?.0.split_once(": Is<");
    types().map_or(reason.into(), |(one, other)| format!("`{one}` and `{other}` are different types"))
}
