//! Writes rustdoc's types, bounds and signatures as Rust. A result is `None` if it needs an item that has no path.

use std::cell::Cell;

use serde_json::Value;

use super::paths::Paths;
use super::{Crate, list, tagged, text};

/// The keywords that are likely as names.
const KEYWORDS: &str =
    "as async await box const dyn fn for gen impl in loop match mod move ref static try type use where yield";

/// The name of an item, as code has to write it.
pub fn name(item: &Value) -> String {
    let name = text(&item["name"]);
    if KEYWORDS.split(' ').any(|keyword| keyword == name) { format!("r#{name}") } else { name.into() }
}

fn join(parts: impl IntoIterator<Item = Option<String>>, separator: &str) -> Option<String> {
    // Every part is evaluated, so that `Paths` learns of all the items that they need.
    let parts: Vec<_> = parts.into_iter().collect();
    Some(parts.into_iter().collect::<Option<Vec<_>>>()?.join(separator))
}

/// `text` between `open` and `close`, or nothing if it is empty.
fn enclose(open: &str, text: &str, close: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{open}{text}{close}") }
}

pub struct Syntax<'a> {
    docs: &'a Crate,
    paths: &'a Paths,
    /// The type that is written as `Self`.
    this: String,
    /// The name that elided lifetimes get, where the code of the check could not elide them.
    elided: Cell<Option<&'static str>>,
}

impl<'a> Syntax<'a> {
    pub fn new(docs: &'a Crate, paths: &'a Paths) -> Self {
        Self { docs, paths, this: String::new(), elided: Cell::new(None) }
    }

    /// The subject for the definition of a type or trait at `path`; `None` for other items.
    pub fn definition(&mut self, keyword: &str, path: &str, item: &Value) -> Option<String> {
        let (kind, inner) = tagged(&item["inner"]);
        if !["struct", "union", "enum", "trait", "type_alias"].contains(&kind) {
            return None;
        }
        let (parameters, bounds) = self.generics(&inner["generics"], None)?;
        let names: Vec<_> =
            list(&inner["generics"]["params"]).iter().map(|each| text(&each["name"])).collect();
        self.this = format!("{path}{}", enclose("<", &names.join(", "), ">"));
        Some(format!("{keyword}{parameters} {}{bounds}", self.this))
    }

    /// The subject for an `impl` block, and the trait that it implements, with its associated types.
    pub fn implementation(&mut self, block: &Value) -> Option<(String, Option<String>)> {
        self.this = self.eliding_as(Some("'e"), || self.of(&block["for"]))?;
        let implemented = &block["trait"];
        let mut bound = None;
        if !implemented.is_null() {
            // Other crates' derive macros choose associated types that are no business of ours.
            let has_types = self.paths.is_own_or_standard(self.docs, &implemented["id"]);
            let types = self.docs.items(&block["items"]).filter(|_| has_types).filter_map(|item| {
                Some(format!("{} = {}", name(item), self.of(&item["inner"]["assoc_type"]["type"])?))
            });
            bound = Some(self.eliding_as(Some("'e"), || self.path(implemented, types.collect()))?);
        }
        let is_named = |code: &String| {
            code.match_indices("'e").any(|(at, _)| code[at + 2..].starts_with([' ', ',', '>']))
        };
        let extra = bound.iter().chain([&self.this]).any(is_named).then_some("'e");
        let mut generics = block["generics"].clone();
        if block["is_synthetic"] == true {
            // For an auto trait, rustdoc leaves out the bounds that the type itself has.
            let own = &tagged(&self.docs.item(&block["for"]["resolved_path"]["id"])["inner"]).1["generics"];
            generics["params"] = own["params"].clone();
            generics["where_predicates"] =
                [list(&own["where_predicates"]), list(&generics["where_predicates"])].concat().into();
        }
        let (parameters, bounds) = self.generics(&generics, extra)?;
        Some((format!("type{parameters} {}{bounds}", self.this), bound))
    }

    /// The claim for a function, a constant or a static.
    pub fn value(&self, name: &str, item: &Value) -> Option<String> {
        let typed = |of| self.eliding_as(Some("'static"), || self.or_unknown(of));
        match tagged(&item["inner"]) {
            ("function", function) => self.function(name, function),
            ("constant" | "assoc_const", value) => Some(format!("const {name}: {}", typed(&value["type"]))),
            ("static", value) => Some(format!("static {name}: {}", typed(&value["type"]))),
            _ => None,
        }
    }

    /// The name and the type of a field.
    pub fn member(&self, prefix: &str, field: &Value) -> String {
        format!("{prefix}{}: {}", name(field), self.or_unknown(&field["inner"]["struct_field"]))
    }

    fn function(&self, name: &str, function: &Value) -> Option<String> {
        let is_set = |word: &&str| function["header"][format!("is_{}", word.trim())] == true;
        let qualifiers: String = ["const ", "async ", "unsafe "].into_iter().filter(is_set).collect();
        let (all, output) = (list(&function["sig"]["inputs"]), &function["sig"]["output"]);
        let mut inputs: Vec<_> = all.iter().map(|input| self.or_unknown(&input[1])).collect();
        let mut result = if output.is_null() { String::new() } else { self.or_unknown(output) };
        let mut extra = None;
        if all.first().is_some_and(|input| input[0] == "self") {
            // The check is a free function, whose result does not borrow from the first of several arguments by
            // default.
            let borrowing = self.eliding_as(Some("'s"), || self.of(output)).filter(|named| *named != result);
            let has_other = inputs[1..].iter().chain([&self.this]).any(|input| input.contains(['&', '\'']));
            if let Some(named) = borrowing.filter(|_| has_other && inputs[0].contains('&')) {
                inputs[0] = self.eliding_as(Some("'s"), || self.of(&all[0][1]))?;
                (result, extra) = (named, Some("'s"));
            }
            inputs[0] = match inputs[0].strip_suffix("Self") {
                Some(reference) => format!("{reference}self"),
                None => format!("self: {}", inputs[0]),
            };
        }
        let (parameters, bounds) = self.generics(&function["generics"], extra)?;
        Some(format!(
            "{qualifiers}fn {name}{parameters}({}){}{bounds}",
            inputs.join(", "),
            enclose(" -> ", &result, "")
        ))
    }

    /// `<PARAMETERS>` with the lifetime `extra`, and ` where BOUNDS`.
    fn generics(&self, generics: &Value, extra: Option<&str>) -> Option<(String, String)> {
        let lifetimes = |all: &Value| list(all).iter().map(text).collect::<Vec<_>>().join(" + ");
        let parameter = |parameter: &Value| {
            let name = text(&parameter["name"]);
            Some(match tagged(&parameter["kind"]) {
                ("lifetime", kind) => name.to_owned() + &enclose(": ", &lifetimes(&kind["outlives"]), ""),
                ("type", kind) => name.to_owned() + &enclose(": ", &self.bounds(&kind["bounds"])?, ""),
                (_, kind) => format!("const {name}: {}", self.of(&kind["type"])?),
            })
        };
        let predicate = |predicate| match tagged(predicate) {
            ("bound_predicate", it) => {
                Some(format!("{}{}: {}", binder(it), self.of(&it["type"])?, self.bounds(&it["bounds"])?))
            }
            ("lifetime_predicate", it) => {
                Some(format!("{}: {}", text(&it["lifetime"]), lifetimes(&it["outlives"])))
            }
            _ => None,
        };
        let written =
            list(&generics["params"]).iter().filter(|each| each["kind"]["type"]["is_synthetic"] != true);
        let parameters =
            join(extra.map(|name| Some(name.into())).into_iter().chain(written.map(parameter)), ", ")?;
        let bounds = join(list(&generics["where_predicates"]).iter().map(predicate), ", ")?;
        Some((enclose("<", &parameters, ">"), enclose(" where ", &bounds, "")))
    }

    pub fn bounds(&self, bounds: &Value) -> Option<String> {
        let bound = |bound| match tagged(bound) {
            ("trait_bound", it) => {
                let maybe = if it["modifier"] == "maybe" { "?" } else { "" };
                Some(format!("{}{maybe}{}", binder(it), self.path(&it["trait"], Vec::new())?))
            }
            ("outlives", lifetime) => Some(self.lifetime(lifetime).into()),
            ("use", captured) => {
                let names: Vec<_> = list(captured).iter().map(|each| text(tagged(each).1)).collect();
                Some(format!("use<{}>", names.join(", ")))
            }
            _ => None,
        };
        join(list(bounds).iter().map(bound), " + ")
    }

    /// The type, or `_` if it cannot be written.
    pub fn or_unknown(&self, of: &Value) -> String {
        self.of(of).unwrap_or_else(|| "_".into())
    }

    /// The type.
    pub fn of(&self, of: &Value) -> Option<String> {
        let pointee = |it: &Value| {
            let inner = self.of(&it["type"])?;
            let is_sum =
                ["dyn_trait", "impl_trait"].contains(&tagged(&it["type"]).0) && inner.contains(" + ");
            Some(if is_sum { format!("({inner})") } else { inner })
        };
        let code = match tagged(of) {
            ("resolved_path", path) => self.path(path, Vec::new())?,
            ("primitive", name) if name == "never" => "!".into(),
            ("generic" | "primitive", name) => text(name).into(),
            ("tuple", all) => format!("({}{})", self.all(all)?, if list(all).len() == 1 { "," } else { "" }),
            ("slice", element) => format!("[{}]", self.of(element)?),
            ("array", it) => format!("[{}; {}]", self.of(&it["type"])?, constant(&it["len"])?),
            ("impl_trait", bounds) => format!("impl {}", self.bounds(bounds)?),
            ("dyn_trait", it) => {
                let bound = |each: &Value| Some(binder(each) + &self.path(&each["trait"], Vec::new())?);
                let traits = join(list(&it["traits"]).iter().map(bound), " + ")?;
                let lifetime = if it["lifetime"].is_null() { "" } else { self.lifetime(&it["lifetime"]) };
                format!("dyn {traits}{}", enclose(" + ", lifetime, ""))
            }
            ("borrowed_ref", it) => {
                let lifetime =
                    Some(self.lifetime(&it["lifetime"])).filter(|name| *name != "'_").unwrap_or("");
                let access = if it["is_mutable"] == true { "mut " } else { "" };
                format!("&{}{access}{}", enclose("", lifetime, " "), pointee(it)?)
            }
            ("raw_pointer", it) => {
                format!("*{} {}", if it["is_mutable"] == true { "mut" } else { "const" }, pointee(it)?)
            }
            ("function_pointer", it) => {
                let safety = if it["header"]["is_unsafe"] == true { "unsafe " } else { "" };
                let abi = if it["header"]["abi"] == "Rust" { "" } else { "extern \"C\" " };
                let inputs = list(&it["sig"]["inputs"]).iter().map(|input| input[1].clone()).collect();
                format!("{}{safety}{abi}fn{}", binder(it), self.call(&inputs, &it["sig"]["output"])?)
            }
            ("qualified_path", it) => match (self.of(&it["self_type"])?, text(&it["trait"]["path"])) {
                (owner, "") => format!("{owner}::{}", name(it)),
                (owner, _) => format!("<{owner} as {}>::{}", self.path(&it["trait"], Vec::new())?, name(it)),
            },
            _ => return None,
        };
        Some(if code == self.this { "Self".into() } else { code })
    }

    fn all(&self, types: &Value) -> Option<String> {
        join(list(types).iter().map(|each| self.of(each)), ", ")
    }

    /// `(INPUTS) -> OUTPUT` of a closure or a function pointer, which has its own elided lifetimes.
    fn call(&self, inputs: &Value, output: &Value) -> Option<String> {
        self.eliding_as(None, || {
            let output = if output.is_null() { String::new() } else { format!(" -> {}", self.of(output)?) };
            Some(format!("({}){output}", self.all(inputs)?))
        })
    }

    /// A type or trait with its generic arguments, followed by `more` of them.
    fn path(&self, path: &Value, more: Vec<String>) -> Option<String> {
        let argument = |argument| match tagged(argument) {
            ("lifetime", lifetime) => Some(self.lifetime(lifetime).into()),
            ("type", of) => self.of(of),
            ("const", value) => constant(&value["expr"]),
            _ => None,
        };
        let constraint = |constraint: &Value| match tagged(&constraint["binding"]) {
            ("equality", term) => Some(format!("{} = {}", name(constraint), self.of(&term["type"])?)),
            (_, bounds) => Some(format!("{}: {}", name(constraint), self.bounds(bounds)?)),
        };
        let arguments = match tagged(&path["args"]) {
            ("parenthesized", it) => self.call(&it["inputs"], &it["output"]),
            (_, it) => {
                let all = list(&it["args"])
                    .iter()
                    .map(argument)
                    .chain(list(&it["constraints"]).iter().map(constraint));
                join(all.chain(more.into_iter().map(Some)), ", ").map(|all| enclose("<", &all, ">"))
            }
        };
        Some(self.paths.of(self.docs, &path["id"])? + &arguments?)
    }

    fn lifetime<'b>(&self, lifetime: &'b Value) -> &'b str {
        lifetime.as_str().filter(|name| *name != "'_").or(self.elided.get()).unwrap_or("'_")
    }

    fn eliding_as<T>(&self, name: Option<&'static str>, write: impl FnOnce() -> T) -> T {
        let outer = self.elided.replace(name);
        let written = write();
        self.elided.set(outer);
        written
    }
}

/// `for<'a> `, if a bound or a function pointer has lifetimes of its own.
fn binder(it: &Value) -> String {
    let names: Vec<_> = list(&it["generic_params"]).iter().map(|each| text(&each["name"])).collect();
    enclose("for<", &names.join(", "), "> ")
}

/// A number, or the name of a generic parameter. Any other expression may need private items.
fn constant(value: &Value) -> Option<String> {
    let is_word = text(value).chars().all(|letter| letter.is_alphanumeric() || letter == '_');
    (is_word && value != "_").then(|| text(value).into())
}
