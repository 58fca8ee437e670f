//! The paths by which a program can name items. rustdoc gives only the place of each definition, which is often
//! private.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Crate, has_attribute, syntax, tagged, text};
use crate::error::Error;
use crate::promise::compiler::Compiler;
use crate::promise::program::IMPORTS;
use crate::promise::record::Fact;

/// Crates whose items programs know through another crate.
const FACADES: [(&str, &str); 4] =
    [("core", "std"), ("alloc", "std"), ("serde_core", "serde"), ("clap_builder", "clap")];

/// One of the paths at which the documentation shows an item.
pub struct Export {
    pub module: String,
    pub name: String,
    pub id: Value,
}

impl Export {
    pub fn path(&self) -> String {
        format!("{}::{}", self.module, self.name)
    }
}

/// Everything that can be reached from the root of a crate.
pub fn exports(docs: &Crate) -> Result<Vec<Export>, Error> {
    let (root, mut found) = (docs.even_hidden(&docs.0["root"]), Vec::new());
    if !root["inner"]["module"]["items"].is_array() {
        return Err(Error::check(
            "rustdoc's JSON has an unknown format",
            docs.0["format_version"].to_string(),
        ));
    }
    if !has_attribute(root, "doc(hidden)") {
        walk(docs, text(&root["name"]), &[root], &mut found);
    }
    Ok(found)
}

/// Adds the contents of the last of `modules`. The others contain it, and are not entered again.
fn walk(docs: &Crate, path: &str, modules: &[&Value], found: &mut Vec<Export>) {
    let Some((_, module)) = modules.last().map(|module| tagged(&module["inner"])) else { return };
    for item in docs.items(if module["items"].is_array() { &module["items"] } else { &module["variants"] }) {
        let import = &item["inner"]["use"];
        let (name, id) = if import.is_null() { (item, &item["id"]) } else { (import, &import["id"]) };
        let is_glob = import["is_glob"] == true;
        let target = if is_glob { docs.even_hidden(id) } else { docs.item(id) };
        let export = Export { module: path.into(), name: syntax::name(name), id: id.clone() };
        let is_new = !modules.iter().any(|module| module["id"] == *id);
        if is_new && (is_glob || target["inner"]["module"].is_object()) {
            let inner = if is_glob { path.into() } else { export.path() };
            walk(docs, &inner, &[modules, &[target]].concat(), found);
        }
        if !is_glob && !["", "_"].contains(&export.name.as_str()) {
            found.push(export);
        }
    }
}

/// The kind of an item and the place of its definition, which identify it across crates.
type Key = (String, String);

fn key(docs: &Crate, id: &Value) -> Option<Key> {
    Some((text(&docs.0["paths"][id.to_string()]["kind"]).into(), docs.definition(id)?))
}

pub struct Paths {
    /// The names of the workspace's crates.
    own: BTreeSet<String>,
    /// The main path of each item that they show: the shortest, in the crate that defines it if possible.
    shown: BTreeMap<Key, String>,
    /// The public path of each foreign definition that has been looked for.
    foreign: BTreeMap<String, Option<String>>,
    /// Foreign definitions that have been asked for, but not looked for.
    wanted: RefCell<BTreeSet<String>>,
}

impl Paths {
    pub fn new(crates: &[Crate], exports: &[Vec<Export>]) -> Self {
        let own: BTreeSet<String> =
            crates.iter().map(|docs| syntax::name(docs.even_hidden(&docs.0["root"]))).collect();
        let mut ranked = Vec::new();
        for (docs, exports) in crates.iter().zip(exports) {
            for export in exports {
                let Some(key) = key(docs, &export.id).filter(|(_, at)| own.contains(crate_of(at))) else {
                    continue;
                };
                let path = export.path();
                let is_renamed = !key.1.ends_with(&format!("::{}", export.name));
                ranked.push((
                    docs.item(&export.id).is_null(),
                    path.matches("::").count(),
                    is_renamed,
                    path,
                    key,
                ));
            }
        }
        ranked.sort();
        let shown = ranked.into_iter().rev().map(|(.., path, key)| (key, path)).collect();
        Self { own, shown, foreign: BTreeMap::new(), wanted: RefCell::default() }
    }

    /// The main path of an item of the workspace, unless it is a module.
    pub fn main(&self, docs: &Crate, id: &Value) -> Option<String> {
        self.shown.get(&key(docs, id).filter(|(kind, _)| kind != "module")?).cloned()
    }

    /// A path for any type or trait, if there is one.
    pub fn of(&self, docs: &Crate, id: &Value) -> Option<String> {
        let definition = docs.definition(id)?;
        if self.own.contains(crate_of(&definition)) {
            return self.main(docs, id);
        }
        let known = self.foreign.get(&definition).cloned();
        if known.is_none() {
            self.wanted.borrow_mut().insert(definition);
        }
        known?
    }

    /// True if a trait belongs to the workspace or to the standard library.
    pub fn is_own_or_standard(&self, docs: &Crate, id: &Value) -> bool {
        let definition = docs.definition(id).unwrap_or_default();
        self.own.contains(crate_of(&definition)) || facade(crate_of(&definition)) == "std"
    }

    /// Finds the public paths of the wanted foreign items, by trying them. Returns false if none was wanted.
    pub fn find_foreign(&mut self, compiler: &Compiler) -> Result<bool, Error> {
        let wanted: Vec<_> =
            self.wanted.take().into_iter().map(|definition| (candidates(&definition), definition)).collect();
        if wanted.is_empty() {
            return Ok(false);
        }
        let import = |path: &str| {
            let (module, name) = path.rsplit_once("::").unwrap_or_default();
            Fact::new(format!("mod {module}"), format!("use {name}"))
        };
        let imports: Vec<_> = wanted.iter().flat_map(|(paths, _)| paths).map(|path| import(path)).collect();
        let broken = compiler.broken(&imports)?;
        for (candidates, definition) in wanted {
            let public = candidates.into_iter().find(|path| !broken.contains_key(&import(path)));
            let shorten = |path: String| match IMPORTS.split(' ').any(|imported| imported == path) {
                true => path.rsplit("::").next().unwrap_or_default().into(),
                false => path,
            };
            self.foreign.insert(definition, public.map(shorten));
        }
        Ok(true)
    }
}

fn crate_of(path: &str) -> &str {
    path.split("::").next().unwrap_or_default()
}

fn facade(name: &str) -> &str {
    FACADES.iter().find(|(inner, _)| *inner == name).map_or(name, |(_, outer)| outer)
}

/// The paths that result from leaving out any of the modules of `definition`, the longest first.
fn candidates(definition: &str) -> Vec<String> {
    let (modules, name) = definition.rsplit_once("::").unwrap_or_default();
    let mut paths = vec![facade(crate_of(modules)).to_owned()];
    for module in modules.split("::").skip(1) {
        paths = paths.into_iter().flat_map(|path| [format!("{path}::{module}"), path]).collect();
    }
    paths.into_iter().map(|path| format!("{path}::{name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hidden_crate_exports_nothing() {
        let exported = |attributes: &[&str]| {
            let docs = Crate(serde_json::json!({ "root": 0, "index": {
                "0": { "id": 0, "crate_id": 0, "name": "a", "attrs": attributes,
                       "inner": { "module": { "items": [1] } } },
                "1": { "id": 1, "crate_id": 0, "name": "f", "inner": { "function": {} } },
            } }));
            exports(&docs).unwrap().iter().map(Export::path).collect::<Vec<_>>()
        };
        assert_eq!(exported(&[]), ["a::f"]);
        assert!(exported(&["#[doc(hidden)]"]).is_empty());
    }
}
