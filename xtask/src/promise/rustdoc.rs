//! Lists the facts that the documentation of a release shows, from rustdoc's JSON.
//!
//! That format is unstable, so only recording depends on it. Each fact is then compiled against the release itself.

mod paths;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

use super::compiler::Compiler;
use super::record::Fact;
use crate::error::Error;
use paths::{Export, Paths};
use syntax::Syntax;

/// The options of rustdoc, which need `RUSTC_BOOTSTRAP=1` on a stable toolchain. Without hidden items, the JSON would
/// lack those that the pages show through a re-export from a hidden module.
pub const OPTIONS: &str = "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow";
/// Traits that are not promised: a bound on `Drop` is useless, and the others change with private fields.
const IGNORED_TRAITS: [&str; 3] = ["Drop", "UnwindSafe", "RefUnwindSafe"];

/// The documentation of one crate.
pub struct Crate(Value);

impl Crate {
    pub fn read(file: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(file).map_err(Error::io(format!("read {}", file.display())))?;
        let parsed = serde_json::from_str(&text).map(Self);
        parsed.map_err(|error| Error::check(format!("{} is not JSON", file.display()), error.to_string()))
    }

    /// The item with this id; null if it is private or belongs to another crate.
    fn even_hidden(&self, id: &Value) -> &Value {
        Some(&self.0["index"][id.to_string()]).filter(|item| item["crate_id"] == 0).unwrap_or(&Value::Null)
    }

    /// The same, but also null if the item is hidden.
    fn item(&self, id: &Value) -> &Value {
        Some(self.even_hidden(id)).filter(|item| !has_attribute(item, "doc(hidden)")).unwrap_or(&Value::Null)
    }

    fn shows_all(&self, ids: &Value) -> bool {
        self.items(ids).count() == list(ids).len()
    }

    /// The ids of the fields of a struct or a variant, and whether all of them are shown.
    fn fields<'a>(&self, kind: &'a Value) -> (&'a Value, bool) {
        let (shape, contents) = tagged(kind);
        let ids = if shape == "tuple" { contents } else { &contents["fields"] };
        (ids, self.shows_all(ids) && contents["has_stripped_fields"] != true)
    }

    fn items<'a>(&'a self, ids: &'a Value) -> impl Iterator<Item = &'a Value> {
        list(ids).iter().map(|id| self.item(id)).filter(|item| !item.is_null())
    }

    /// The path at which an item is defined, which may lead through private modules.
    fn definition(&self, id: &Value) -> Option<String> {
        let path = self.0["paths"][id.to_string()]["path"].as_array()?;
        Some(path.iter().map(text).collect::<Vec<_>>().join("::"))
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The variant and the contents of an enum of rustdoc.
fn tagged(value: &Value) -> (&str, &Value) {
    let entry = value.as_object().and_then(|object| object.iter().next());
    entry.map_or((text(value), &Value::Null), |(tag, contents)| (tag, contents))
}

fn has_attribute(item: &Value, name: &str) -> bool {
    list(&item["attrs"]).iter().any(|attribute| attribute.to_string().contains(name))
}

fn is_exhaustive(item: &Value) -> bool {
    !has_attribute(item, "non_exhaustive")
}

/// All facts about `crates`. `compiler` must know the same crates.
pub fn facts(crates: &[Crate], compiler: &Compiler) -> Result<BTreeSet<Fact>, Error> {
    let exports: Vec<_> = crates.iter().map(paths::exports).collect::<Result<_, _>>()?;
    let mut paths = Paths::new(crates, &exports);
    let all = |paths: &Paths| -> BTreeSet<Fact> {
        let listings = crates.iter().zip(&exports).map(|(docs, exports)| Listing::of(docs, exports, paths));
        listings.flatten().collect()
    };
    // A listing notes the foreign items that it cannot name, and gives up on what contains them.
    let mut facts = all(&paths);
    while paths.find_foreign(compiler)? {
        facts = all(&paths);
    }
    // rustdoc does not say whether a future is `Send`.
    let broken = compiler.broken(&facts)?;
    facts.retain(|fact| !broken.contains_key(fact));
    let local = |fact: &Fact| Fact::new(&fact.subject, fact.claim.replacen("async ", "local async ", 1));
    let weaker: Vec<_> = broken.keys().map(local).collect();
    let wrong = compiler.broken(&weaker)?;
    if !wrong.is_empty() {
        let lines =
            wrong.iter().map(|(fact, reason)| format!("{}: {}: {reason}\n", fact.subject, fact.claim));
        let why = "the release fails its own record; extend xtask/src/promise to these items";
        return Err(Error::check(why, lines.collect::<String>()));
    }
    facts.extend(weaker);
    Ok(facts)
}

/// The facts of one crate.
struct Listing<'a> {
    docs: &'a Crate,
    paths: &'a Paths,
    facts: Vec<Fact>,
    /// The traits that each subject implements.
    traits: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Listing<'a> {
    fn of(docs: &'a Crate, exports: &[Export], paths: &'a Paths) -> Vec<Fact> {
        let mut listing = Self { docs, paths, facts: Vec::new(), traits: BTreeMap::new() };
        exports.iter().for_each(|export| listing.export(export));
        let items = docs.0["index"].as_object().into_iter().flat_map(|index| index.values());
        for item in items.filter(|item| item["inner"]["impl"].is_object()) {
            listing.implementation(&docs.item(&item["id"])["inner"]["impl"]);
        }
        let traits = listing.traits.into_iter();
        let traits = traits
            .map(|(subject, all)| Fact::new(subject, format!("is {}", Vec::from_iter(all).join(" + "))));
        listing.facts.into_iter().chain(traits).collect()
    }

    fn add(&mut self, subject: &str, claims: impl IntoIterator<Item = String>) {
        self.facts.extend(claims.into_iter().map(|claim| Fact::new(subject, claim)));
    }

    fn export(&mut self, export: &Export) {
        let (item, path) = (self.docs.item(&export.id), export.path());
        let (module, name) = (format!("mod {}", export.module), &export.name);
        let mut syntax = Syntax::new(self.docs, self.paths);
        let (kind, inner) = tagged(&item["inner"]);
        if let Some(main) = self.paths.main(self.docs, &export.id).filter(|main| *main != path) {
            return self.add(&module, [format!("use {name} = {main}")]);
        }
        let before = self.facts.len();
        if let Some(subject) = syntax.definition(if kind == "trait" { kind } else { "type" }, &path, item) {
            let claims = match kind {
                "struct" => self.fields(&syntax, item),
                "union" => {
                    self.docs.items(&inner["fields"]).map(|field| syntax.member("field ", field)).collect()
                }
                "enum" => self.variants(&syntax, item),
                "trait" => self.requirements(&syntax, inner),
                _ => Vec::from_iter(syntax.of(&inner["type"]).map(|other| format!("equals {other}"))),
            };
            self.add(&subject, claims);
        } else {
            self.add(&module, syntax.value(name, item));
        }
        if self.facts.len() == before {
            self.add(&module, [format!("use {name}")]);
        }
    }

    fn fields(&self, syntax: &Syntax, item: &Value) -> Vec<String> {
        let (ids, is_complete) = self.docs.fields(&item["inner"]["struct"]["kind"]);
        let mut claims: Vec<_> = self.docs.items(ids).map(|field| syntax.member("field ", field)).collect();
        if is_complete && is_exhaustive(item) {
            let names: Vec<_> = self.docs.items(ids).map(syntax::name).collect();
            claims.push(match tagged(&item["inner"]["struct"]["kind"]).0 {
                "unit" => "literal".into(),
                "tuple" => format!("literal ({})", vec!["_"; names.len()].join(", ")),
                _ => format!("literal {{ {} }}", names.join(", ")),
            });
        }
        claims
    }

    fn variants(&self, syntax: &Syntax, item: &Value) -> Vec<String> {
        let inner = &item["inner"]["enum"];
        let is_complete = self.docs.shows_all(&inner["variants"])
            && inner["has_stripped_variants"] == false
            && is_exhaustive(item);
        let (mut claims, mut names) = (Vec::new(), Vec::new());
        for variant in self.docs.items(&inner["variants"]) {
            let (name, kind) = (syntax::name(variant), &variant["inner"]["variant"]["kind"]);
            let (ids, has_all_fields) = self.docs.fields(kind);
            let rest = (!has_all_fields || !is_exhaustive(variant)).then(|| "..".to_owned());
            let fields = list(ids).iter().map(|id| self.docs.item(id));
            claims.push(match (tagged(kind).0, rest) {
                ("plain", None) => format!("variant {name}"),
                ("tuple", None) => {
                    let types = fields.map(|field| syntax.or_unknown(&field["inner"]["struct_field"]));
                    format!("variant {name}({})", types.collect::<Vec<_>>().join(", "))
                }
                (_, rest) => {
                    let fields =
                        fields.filter(|field| !field.is_null()).map(|field| syntax.member("", field));
                    format!("variant {name} {{ {} }}", fields.chain(rest).collect::<Vec<_>>().join(", "))
                }
            });
            names.push(name);
        }
        claims.extend(is_complete.then(|| format!("match {}", names.join(", "))));
        claims
    }

    /// What the users and the implementers of a trait rely on.
    fn requirements(&self, syntax: &Syntax, inner: &Value) -> Vec<String> {
        let supertraits = syntax.bounds(&inner["bounds"]);
        let mut claims =
            Vec::from_iter(supertraits.iter().filter(|all| !all.is_empty()).map(|all| format!("is {all}")));
        let (mut required, mut has_types) = (Vec::new(), false);
        for item in self.docs.items(&inner["items"]) {
            let (name, (kind, member)) = (syntax::name(item), tagged(&item["inner"]));
            if kind == "assoc_type" {
                has_types = true;
                required
                    .push(syntax.bounds(&member["bounds"]).map(|bounds| format!("type {name}: {bounds}")));
                continue;
            }
            let claim = syntax.value(&name, item);
            claims.extend(claim.clone());
            if member["has_body"] != true && member["value"].is_null() {
                required.push(claim);
            }
        }
        claims.extend((inner["is_dyn_compatible"] == true && !has_types).then(|| "dyn".into()));
        // A trait is sealed if an implementation would need something that has no path.
        if let (Some(supertraits), Some(required)) =
            (supertraits, required.into_iter().collect::<Option<Vec<_>>>())
        {
            claims.push(format!("impl {supertraits} {{ {} }}", required.join("; ")).replace("  ", " "));
        }
        claims
    }

    fn implementation(&mut self, block: &Value) -> Option<()> {
        let implemented = &block["trait"];
        let last = text(&implemented["path"]).rsplit("::").next()?;
        if !block["blanket_impl"].is_null() || block["is_negative"] == true || IGNORED_TRAITS.contains(&last)
        {
            return None;
        }
        let mut syntax = Syntax::new(self.docs, self.paths);
        let (subject, bound) = syntax.implementation(block)?;
        match bound {
            Some(bound) => drop(self.traits.entry(subject).or_default().insert(bound)),
            None => {
                let docs = self.docs;
                self.add(
                    &subject,
                    docs.items(&block["items"]).filter_map(|item| syntax.value(&syntax::name(item), item)),
                );
            }
        }
        Some(())
    }
}
