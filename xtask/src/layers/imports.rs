//! Reads which modules of a crate import which, without its tests.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::error::Error;

/// A path from the crate's root, or as it was written.
pub type ItemPath = Vec<String>;
/// Returns the text of a file below the crate's `src`.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<String, Error>;

const ITEM_KEYWORDS: [&str; 7] = ["struct", "enum", "fn", "const", "static", "type", "trait"];

#[derive(Default)]
struct Module {
    defined: BTreeSet<String>,
    /// The paths of its `use` declarations, through which other modules can reach an item too.
    used: Vec<ItemPath>,
    /// All paths in its code.
    named: Vec<ItemPath>,
}

#[derive(Default)]
struct Modules(BTreeMap<ItemPath, Module>);

/// Each pair of a module and one that defines something that it names.
pub fn imports(read: ReadFile) -> Result<BTreeSet<(ItemPath, ItemPath)>, Error> {
    let (mut modules, mut found) = (Modules::default(), BTreeSet::new());
    modules.scan(&[], parse(read, "lib.rs")?, true, read)?;
    for (from, module) in &modules.0 {
        found.extend(module.named.iter().filter_map(|path| Some((from.clone(), modules.home(from, path)?))));
    }
    Ok(found)
}

fn parse(read: ReadFile, file: &str) -> Result<TokenStream, Error> {
    let not_rust =
        |error: proc_macro2::LexError| Error::check(format!("{file} is not Rust"), error.to_string());
    read(file)?.parse().map_err(not_rust)
}

fn is_punct(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == wanted)
}

fn block(token: &TokenTree) -> Option<TokenStream> {
    match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => Some(group.stream()),
        _ => None,
    }
}

/// Takes one path, or one tree of paths, from the start of `tokens`.
fn take_paths(tokens: &mut &[TokenTree]) -> Vec<ItemPath> {
    let Some(first) = tokens.split_off_first() else { return Vec::new() };
    if let Some(list) = block(first).map(Vec::from_iter) {
        return list.split(|token| is_punct(token, ',')).flat_map(|mut tree| take_paths(&mut tree)).collect();
    }
    match *tokens {
        [one, two, rest @ ..] if is_punct(one, ':') && is_punct(two, ':') => {
            *tokens = rest;
            take_paths(tokens).into_iter().map(|tail| [vec![first.to_string()], tail].concat()).collect()
        }
        _ => vec![vec![first.to_string()]],
    }
}

impl Modules {
    /// `is_top`: the tokens are the module's items, and not the inside of one.
    fn scan(
        &mut self,
        at: &[String],
        tokens: TokenStream,
        is_top: bool,
        read: ReadFile,
    ) -> Result<(), Error> {
        use TokenTree::{Group, Ident};
        let tokens = Vec::from_iter(tokens);
        let mut rest = &tokens[..];
        loop {
            let module = self.0.entry(at.to_vec()).or_default();
            match rest {
                [] => return Ok(()),
                [hash, Group(attribute), tail @ ..]
                    if is_punct(hash, '#') && attribute.to_string().replace(' ', "") == "[cfg(test)]" =>
                {
                    let is_end =
                        |token| is_punct(token, ';') || is_punct(token, ',') || block(token).is_some();
                    rest = &tail[tail.iter().position(is_end).map_or(tail.len(), |end| end + 1)..];
                }
                [Ident(word), Ident(name), body, tail @ ..] if word == "mod" => {
                    let inner = [at, &[name.to_string()]].concat();
                    let items =
                        block(body).map_or_else(|| parse(read, &format!("{}.rs", inner.join("/"))), Ok)?;
                    self.scan(&inner, items, true, read)?;
                    rest = tail;
                }
                [Ident(word), tail @ ..] if word == "use" => {
                    rest = tail;
                    let paths = take_paths(&mut rest);
                    module.used.extend(paths.iter().filter(|_| is_top).cloned());
                    module.named.extend(paths);
                }
                [Ident(word), Ident(name), ..] if is_top && ITEM_KEYWORDS.iter().any(|item| word == item) => {
                    module.defined.insert(name.to_string());
                    rest = &rest[1..];
                }
                [Ident(_), ..] => {
                    module.named.extend(take_paths(&mut rest).into_iter().filter(|path| path.len() > 1))
                }
                [Group(group), tail @ ..] => {
                    self.scan(at, group.stream(), false, read)?;
                    rest = tail;
                }
                [_, tail @ ..] => rest = tail,
            }
        }
    }

    /// The module that is or defines what `path` names in the module `from`; `None` if that is in another crate.
    fn home(&self, from: &[String], path: &[String]) -> Option<ItemPath> {
        let Some((name, rest)) = path.split_first() else { return Some(from.to_vec()) };
        let (module, child) = (&self.0[from], [from, &path[..1]].concat());
        match name.as_str() {
            "crate" => self.home(&[], rest),
            "super" => self.home(from.split_last()?.1, rest),
            "self" | "*" => self.home(from, rest),
            _ if self.0.contains_key(&child) => self.home(&child, rest),
            _ if module.defined.contains(name) => Some(from.to_vec()),
            _ => module.used.iter().filter(|used| self.is_local(from, &used[0])).find_map(|used| {
                let (last, parent) = used.split_last()?;
                if last == "*" {
                    self.home(from, parent).filter(|home| self.0[home].defined.contains(name))
                } else {
                    let is_named = last == name || (last == "self" && parent.last() == Some(name));
                    is_named.then(|| self.home(from, &[used, rest].concat()))?
                }
            }),
        }
    }

    fn is_local(&self, from: &[String], first: &str) -> bool {
        ["crate", "super", "self"].contains(&first) || self.0.contains_key(&[from, &[first.into()]].concat())
    }
}
