//! Extracts the protobuf schema from the prost attributes in a source tree. Most messages are private, so no API lists them.

use super::schema::{Field, Fields, Schema};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use syn::{Attribute, Expr, GenericArgument, Item, LitStr, PathArguments, Type, UseTree};

/// The crates that may define messages.
const CRATES: &str = "address admin base batch dlm exports fabric forwarder ipc keepalive launcher loadlevel \
    lustre-like-fs membership node pm provision records replog service share shared-disk volume";

/// A type that derives `Message`, `Oneof` or `Enumeration`.
struct TypeDefinition {
    item: Item,
    module: String,
    /// The `use` declarations of its file, by local name.
    imports: BTreeMap<String, String>,
}

type Definitions = BTreeMap<String, TypeDefinition>;

pub fn schema(tree: &Path) -> Schema {
    let mut definitions = Definitions::new();
    for name in CRATES.split(' ') {
        let src = tree.join(name).join("src");
        for file in files(&src) {
            let module = Path::new(name).join(file.strip_prefix(&src).unwrap()).with_extension("");
            let module =
                module.to_str().unwrap().trim_end_matches("/lib").replace('-', "_").replace('/', "::");
            read_file(&file, &module, &mut definitions);
        }
    }
    let types = definitions.iter().filter(|(_, definition)| !derives(&definition.item, "Oneof"));
    types.map(|(path, definition)| (path.clone(), fields(definition, &definitions))).collect()
}

/// The Rust files below `directory`, if it exists.
pub fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    let all = paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] });
    all.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

fn read_file(file: &Path, module: &str, definitions: &mut Definitions) {
    let text = fs::read_to_string(file).unwrap();
    if !text.contains("prost") {
        return;
    }
    let items = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display())).items;
    let mut imports = BTreeMap::new();
    for item in &items {
        if let Item::Use(item) = item {
            add_imports(&item.tree, "", &mut imports);
        }
    }
    for item in items {
        let name = match &item {
            Item::Struct(message) if derives(&item, "Message") => &message.ident,
            Item::Enum(choice) if derives(&item, "Oneof") || derives(&item, "Enumeration") => &choice.ident,
            _ => continue,
        };
        let path = format!("{module}::{name}");
        definitions.insert(path, TypeDefinition { item, module: module.into(), imports: imports.clone() });
    }
}

fn add_imports(tree: &UseTree, prefix: &str, imports: &mut BTreeMap<String, String>) {
    let (local, name) = match tree {
        UseTree::Name(leaf) => (&leaf.ident, &leaf.ident),
        UseTree::Rename(leaf) => (&leaf.rename, &leaf.ident),
        UseTree::Path(path) => return add_imports(&path.tree, &format!("{prefix}{}::", path.ident), imports),
        UseTree::Group(group) => {
            return group.items.iter().for_each(|tree| add_imports(tree, prefix, imports));
        }
        UseTree::Glob(_) => return,
    };
    let path = format!("{prefix}{name}").trim_end_matches("::self").to_owned();
    let local = if local == "self" { last_segment(&path).into() } else { local.to_string() };
    imports.insert(local, path);
}

fn derives(item: &Item, name: &str) -> bool {
    let attributes = match item {
        Item::Struct(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        _ => return false,
    };
    arguments(attributes, "derive").iter().any(|(path, _)| path == name)
}

/// The arguments of `#[name(key, key = "value")]`. Of a key that is a path, only the last segment is kept.
fn arguments(attributes: &[Attribute], name: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident(name)) {
        let parsed = attribute.parse_nested_meta(|meta| {
            let value =
                meta.value().map_or(Ok(String::new()), |value| value.parse().map(|s: LitStr| s.value()))?;
            found.push((meta.path.segments.last().unwrap().ident.to_string(), value));
            Ok(())
        });
        parsed.unwrap();
    }
    found
}

fn fields(definition: &TypeDefinition, definitions: &Definitions) -> Fields {
    let mut all = Fields::new();
    let mut add = |name: String, attributes: &[Attribute], rust_type: &Type| {
        let (mut tags, mut kind, mut target, mut oneof) = (Vec::new(), Vec::new(), None, None);
        for (key, value) in arguments(attributes, "prost") {
            if key == "message" || value.ends_with("message") {
                target = innermost(rust_type);
            }
            match key.as_str() {
                "tag" | "tags" => tags.extend(value.split(',').map(|tag| tag.trim().parse::<i32>().unwrap())),
                "oneof" => oneof = Some(value),
                "enumeration" => {
                    target = Some(value);
                    kind.push(key);
                }
                // The container that Rust uses is not on the wire.
                "boxed" => {}
                "bytes" => kind.push(key),
                _ if value.is_empty() => kind.push(key),
                _ => kind.push(format!("{}={}", key.trim_start_matches("btree_"), value.replace(' ', ""))),
            }
        }
        assert!(!tags.is_empty(), "{}: field `{name}` needs an explicit tag", definition.module);
        if let Some(oneof) = oneof {
            // prost decodes only the variants that `tags` lists.
            let variants = fields(&definitions[&resolve(&oneof, definition, definitions)], definitions);
            for (tag, field) in variants.into_iter().filter(|(tag, _)| tags.contains(tag)) {
                all.insert(tag, Field { kind: format!("{},oneof", field.kind), ..field });
            }
        } else {
            let target = target.map(|path| resolve(&path, definition, definitions));
            all.insert(tags[0], Field { name, kind: kind.join(","), target });
        }
    };
    match &definition.item {
        Item::Struct(message) => {
            for (index, field) in message.fields.iter().enumerate() {
                add(
                    field.ident.as_ref().map_or(index.to_string(), ToString::to_string),
                    &field.attrs,
                    &field.ty,
                );
            }
        }
        Item::Enum(oneof) if derives(&definition.item, "Oneof") => {
            for variant in &oneof.variants {
                add(variant.ident.to_string(), &variant.attrs, &variant.fields.iter().next().unwrap().ty);
            }
        }
        Item::Enum(values) => {
            for variant in &values.variants {
                let Some((_, Expr::Lit(syn::ExprLit { lit: syn::Lit::Int(value), .. }))) =
                    &variant.discriminant
                else {
                    panic!("{}::{} needs a literal value", values.ident, variant.ident);
                };
                let field = Field { name: variant.ident.to_string(), kind: "value".into(), target: None };
                all.insert(value.base10_parse().unwrap(), field);
            }
        }
        _ => unreachable!(),
    }
    all
}

/// The path inside `Option`, `Vec`, `Box` or a map's value; `None` for `()`, the empty message.
fn innermost(rust_type: &Type) -> Option<String> {
    let Type::Path(syn::TypePath { path, .. }) = rust_type else { return None };
    if let PathArguments::AngleBracketed(generics) = &path.segments.last()?.arguments
        && let GenericArgument::Type(inner) = generics.args.last()?
    {
        return innermost(inner);
    }
    Some(path.segments.iter().map(|segment| segment.ident.to_string()).collect::<Vec<_>>().join("::"))
}

/// The definition that `path` names in the file of `user`. Re-exports are not followed: of the types with that name, this is the
/// one whose path has the longest prefix in common.
fn resolve(path: &str, user: &TypeDefinition, definitions: &Definitions) -> String {
    let first = path.split("::").next().unwrap();
    let path = user.imports.get(first).map_or(path.into(), |import| path.replacen(first, import, 1));
    let mut absolute: Vec<&str> = user.module.split("::").collect();
    for (index, segment) in path.split("::").enumerate() {
        match segment {
            "crate" => absolute.truncate(1),
            "super" => drop(absolute.pop()),
            _ if index == 0 && CRATES.split(' ').any(|name| name.replace('-', "_") == segment) => {
                absolute = vec![segment]
            }
            _ => absolute.push(segment),
        }
    }
    let common = |other: &str| other.split("::").zip(&absolute).take_while(|(a, b)| a == *b).count();
    let mut named: Vec<_> =
        definitions.keys().filter(|other| last_segment(other) == last_segment(&path)).collect();
    let longest = named.iter().map(|other| common(other)).max();
    named.retain(|other| Some(common(other)) == longest);
    let [found] = named[..] else { panic!("{}: cannot resolve {path}; candidates: {named:?}", user.module) };
    found.clone()
}

fn last_segment(path: &str) -> &str {
    path.rsplit("::").next().unwrap()
}
