//! Turns a fact about a Rust item into code that compiles only while the fact holds.
//!
//! The subjects are `mod PATH`, `type<GENERICS> TYPE where BOUNDS` and, in the same form, `trait`. In a claim, `Self`
//! is the subject, and `_` is a type for which the documentation showed no path.
//!
//! | Claim | Meaning |
//! |---|---|
//! | `use NAME`, `use NAME = PATH` | The name exists, and is the same item as PATH. |
//! | `const NAME: T`, `static NAME: T` | The value has this type. |
//! | `fn NAME(T, U) -> V` | The signature, maybe `const`, `unsafe` or `async`. A future is `Send` unless `local`. |
//! | `is A + B` | The type implements these traits, or the trait implies them. |
//! | `equals T` | The type is an alias of T. |
//! | `field NAME: T`, `variant NAME(T)` | The member exists. A variant has no other fields, unless it ends with `..`. |
//! | `literal { a, b }`, `match A, B` | These are all the fields or variants. |
//! | `impl SUPERTRAITS { ITEM; ITEM }` | Nothing else is needed to implement the trait. |
//! | `dyn` | The trait can be made into an object. |

use super::record::Fact;

/// The items of the standard library that the record names without a path.
pub const IMPORTS: &str = "std::borrow::Cow std::boxed::Box std::clone::Clone std::cmp::Eq std::cmp::Ord \
    std::cmp::PartialEq std::cmp::PartialOrd std::collections::BTreeMap std::collections::BTreeSet std::convert::AsRef \
    std::convert::From std::convert::Into std::convert::TryFrom std::default::Default std::ffi::os_str::OsString \
    std::fmt::Debug std::fmt::Display std::future::Future std::hash::Hash std::iter::IntoIterator std::iter::Iterator \
    std::marker::Copy std::marker::Send std::marker::Sized std::marker::Sync std::marker::Unpin std::net::SocketAddr \
    std::ops::Fn std::ops::FnMut std::ops::FnOnce std::option::Option std::path::Path std::path::PathBuf \
    std::result::Result std::string::String std::sync::Arc std::time::Duration std::vec::Vec";

/// `exactly` forbids coercions. The second implementation of `Is` also forbids a parameter that has become generic,
/// which breaks callers that rely on inference.
const HELPERS: &str = "use std::marker::PhantomData; trait Is<T> {} impl<T> Is<T> for T {} \
    struct Other<T>(T); impl<T> Is<Other<T>> for T {} \
    const fn exactly<T: Is<U>, U>(value: T) -> U { std::mem::forget(value); loop {} } \
    const fn any<T>() -> T { loop {} } fn send<T: Send>(value: T) -> T { value }";

/// The first line of every program.
pub fn prelude() -> String {
    format!("#![deny(ambiguous_glob_imports)] use {{{}}}; {HELPERS}", IMPORTS.replace(' ', ", "))
}

/// One line of code for `fact`. A malformed fact gives code that does not compile.
pub fn line(fact: &Fact) -> String {
    let code = Subject::parse(&fact.subject).and_then(|subject| subject.code(&fact.claim));
    let code = code.unwrap_or_else(|| r#"compile_error!("this line of the record is malformed");"#.into());
    format!("const _: () = {{ {code} }};")
}

/// Splits `text` at each `separator` that is outside all brackets, and leaves out empty parts.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let (mut parts, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let (part, after) = split_once(rest, separator);
        parts.extend(Some(part).filter(|part| !part.is_empty()));
        rest = after;
    }
    parts
}

/// The trimmed text before and after the first `separator` that is outside all brackets; all of it and nothing if there
/// is none.
fn split_once<'a>(text: &'a str, separator: &str) -> (&'a str, &'a str) {
    let mut depth = 0;
    for (at, character) in text.char_indices() {
        let is_arrow = character == '>' && text[..at].ends_with('-');
        if depth == 0 && !is_arrow && text[at..].starts_with(separator) {
            return (text[..at].trim(), text[at + separator.len()..].trim());
        }
        match character {
            '<' | '(' | '[' | '{' => depth += 1,
            '>' | ')' | ']' | '}' if !is_arrow => depth -= 1,
            _ => {}
        }
    }
    (text.trim(), "")
}

/// The first name in `text`, and the rest.
fn first_word(text: &str) -> (&str, &str) {
    text.split_at(text.find([' ', '<', '(']).unwrap_or(text.len()))
}

#[derive(Clone, Default)]
struct Generics {
    parameters: Vec<String>,
    bounds: Vec<String>,
}

impl Generics {
    /// Takes `<PARAMETERS>` from the start of `text` and `where BOUNDS` from its end, and returns what is between them.
    fn parse(text: &str) -> (Self, &str) {
        let (text, bounds) = split_once(text, " where ");
        let (parameters, rest) = text.strip_prefix('<').map_or(("", text), |text| split_once(text, ">"));
        let list = |text| split(text, ",").into_iter().map(String::from).collect();
        (Self { parameters: list(parameters), bounds: list(bounds) }, rest)
    }

    fn with(&self, other: &Self) -> Self {
        let mut parameters = [&self.parameters[..], &other.parameters].concat();
        parameters.sort_by_key(|parameter| !parameter.starts_with('\''));
        Self { parameters, bounds: [&self.bounds[..], &other.bounds].concat() }
    }

    /// The names of the types and constants, for a call.
    fn arguments(&self) -> String {
        let parameters = self.parameters.iter().filter(|parameter| !parameter.starts_with('\''));
        let names = parameters.map(|parameter| split_once(parameter.trim_start_matches("const "), ":").0);
        names.collect::<Vec<_>>().join(", ")
    }

    fn function(&self, name: &str, inputs: &str, output: &str, body: &str) -> String {
        let (parameters, bounds) = (self.parameters.join(", "), self.bounds.join(", "));
        format!("fn {name}<{parameters}>({inputs}) -> {output} where {bounds} {{ {body} }}")
    }
}

struct Signature<'a> {
    qualifiers: &'a str,
    name: &'a str,
    generics: Generics,
    inputs: Vec<&'a str>,
    output: &'a str,
}

impl<'a> Signature<'a> {
    fn parse(claim: &'a str) -> Option<Self> {
        let (qualifiers, rest) = claim.split_once("fn ")?;
        let (name, rest) = first_word(rest);
        let (generics, rest) = Generics::parse(rest);
        let (inputs, output) = split_once(rest.strip_prefix('(')?, ")");
        let output = if output.is_empty() { "()" } else { output.strip_prefix("-> ")? };
        Some(Self { qualifiers, name, generics, inputs: split(inputs, ","), output })
    }

    /// A function with this signature that passes its arguments to `owner::NAME`.
    fn caller(&self, owner: &str, outer: &Generics) -> String {
        let exactly = |value: String, of: &str| {
            if of == "!" || of.contains("impl ") { value } else { format!("exactly({value})") }
        };
        let (mut inputs, mut arguments) = (Vec::new(), Vec::new());
        for (index, input) in self.inputs.iter().enumerate() {
            let input = receiver(input).unwrap_or_else(|| (*input).into());
            if input == "_" {
                arguments.push("any()".into());
            } else {
                inputs.push(format!("a{index}: {input}"));
                arguments.push(exactly(format!("a{index}"), &input));
            }
        }
        let mut call =
            format!("{owner}::{}::<{}>({})", self.name, self.generics.arguments(), arguments.join(", "));
        if self.qualifiers.contains("async") {
            call = if self.qualifiers.contains("local") {
                call + ".await"
            } else {
                format!("send({call}).await")
            };
        }
        let (output, body) = match self.output {
            "_" => ("()", format!("std::mem::forget({call})")),
            output => (output, exactly(call, output)),
        };
        let function = outer.with(&self.generics).function("check", &inputs.join(", "), output, &body);
        self.qualifiers.replace("local ", "") + &function
    }

    /// A method with this signature, in an implementation of a trait.
    fn stub(&self) -> String {
        let input =
            |input: &&str| if receiver(input).is_some() { (*input).into() } else { format!("_: {input}") };
        let inputs: Vec<String> = self.inputs.iter().map(input).collect();
        let body = if self.output.starts_with("impl Future") { "async { any() }" } else { "loop {}" };
        self.qualifiers.replace("local ", "")
            + &self.generics.function(self.name, &inputs.join(", "), self.output, body)
    }
}

/// The type of `input`, if it is a form of `self`.
fn receiver(input: &str) -> Option<String> {
    let short = input.strip_suffix("self").map(|reference| format!("{reference}Self"));
    input.strip_prefix("self: ").map(String::from).or(short)
}

struct Subject<'a> {
    kind: &'a str,
    generics: Generics,
    name: &'a str,
}

impl<'a> Subject<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (kind, rest) = first_word(text);
        let (generics, name) = Generics::parse(rest);
        ["mod", "type", "trait"].contains(&kind).then_some(Self { kind, generics, name })
    }

    fn code(&self, claim: &str) -> Option<String> {
        let (name, mut generics) = (self.name, self.generics.clone());
        let (word, rest) = first_word(claim);
        let (this, owner) = match self.kind {
            "trait" if word == "impl" => return self.implementation(rest),
            "trait" => {
                generics.parameters.push(format!("This: {name}"));
                ("This", format!("<This as {name}>"))
            }
            "type" => (name, format!("<{name}>")),
            _ => (name, name.into()),
        };
        let (rest, path) = (rest.trim(), split_once(name, "<").0);
        let (member, of) = split_once(rest, ":");
        let check = |inputs: &str, output: &str, body: &str| generics.function("check", inputs, output, body);
        let with_type = |wrap: &str, value: String| match of {
            "_" => check("this: &Self", "()", &format!("unsafe {{ let _ = {value}; }}")),
            of => check("this: &Self", &format!("{wrap}{of}"), &format!("exactly(unsafe {{ {value} }})")),
        };
        let code = match word {
            "use" => match rest.split_once(" = ") {
                None => format!("use {name}::{rest} as _;"),
                // Two globs may bring the same name only if it is the same item.
                Some((own, other)) => format!(
                    "mod a {{ pub use {name}::{own} as N; }} mod b {{ pub use {other} as N; }} \
                     use {{a::*, b::*}}; use N as _;"
                ),
            },
            "const" if !rest.starts_with("fn ") && !rest.starts_with("unsafe ") => {
                format!("const {}", with_type("", format!("{owner}::{member}")))
            }
            "static" => with_type("*const ", format!("&raw const {owner}::{member}")),
            "field" => with_type("*const ", format!("&raw const this.{member}")),
            "is" => {
                let mut stricter = generics.clone();
                stricter.bounds.push(format!("Self: {rest}"));
                let need = stricter.function("need", "_: PhantomData<Self>", "()", "");
                need + &check(
                    "this: PhantomData<Self>",
                    "()",
                    &format!("need::<{}>(this)", generics.arguments()),
                )
            }
            "equals" => check("this: PhantomData<Self>", &format!("PhantomData<{rest}>"), "this"),
            "dyn" => check(&format!("_: &dyn {name}"), "()", ""),
            "literal" => {
                check("this: &Self", "()", &format!("let &{path} {} = this;", pattern(rest, false).0))
            }
            "variant" => {
                let (variant, fields) = first_word(rest);
                let (fields, checks) = pattern(fields.trim(), true);
                let arms = format!("&{path}::{variant} {fields} => {{ {checks} }} _ => {{}}");
                check("this: &Self", "()", &format!("match this {{ {arms} }}"))
            }
            "match" => {
                let arms =
                    split(rest, ",").into_iter().map(|variant| format!("{path}::{variant} {{ .. }} => {{}}"));
                check("this: &Self", "()", &format!("match *this {{ {} }}", arms.collect::<String>()))
            }
            _ => Signature::parse(claim)?.caller(&owner, &generics),
        };
        Some(if self.kind == "mod" { code.replace("this: &Self", "") } else { replace_self(&code, this) })
    }

    /// An implementation of the trait for a type that has nothing but the supertraits.
    fn implementation(&self, text: &str) -> Option<String> {
        let (supertraits, items) = split_once(text, "{");
        let mut own =
            Generics { parameters: vec!["Any".into()], bounds: vec![format!("Self: {supertraits}")] };
        let mut body = String::new();
        for item in split(items.strip_suffix('}')?, ";") {
            if let Some(parameter) = item.strip_prefix("type ") {
                own.parameters.push(parameter.into());
                body += &format!("type {0} = {0};", split_once(parameter, ":").0);
            } else if item.starts_with("const ") {
                body += &format!("{item} = any();");
            } else {
                body += &Signature::parse(item)?.stub();
            }
        }
        let all = self.generics.with(&own);
        let (parameters, bounds, types) = (all.parameters.join(", "), all.bounds.join(", "), own.arguments());
        let name = self.name;
        Some(format!(
            "struct Mine<T>(T); impl<{parameters}> {name} for Mine<({types},)> where {bounds} {{ {body} }}"
        ))
    }
}

/// The pattern for `{ a: T, .. }`, `(T, U)` or nothing, and statements that check the types if `has_types`.
fn pattern(fields: &str, has_types: bool) -> (String, String) {
    let (mut parts, mut checks) = (Vec::new(), String::new());
    let inner = fields.get(1..fields.len().saturating_sub(1)).unwrap_or_default();
    for (index, field) in split(inner, ",").into_iter().enumerate() {
        let (name, of) = if fields.starts_with('{') { split_once(field, ":") } else { ("", field) };
        let mut part = if name.is_empty() { String::new() } else { format!("{name}: ") };
        if field == ".." {
            part = field.into();
        } else if has_types && of != "_" {
            part += &format!("ref a{index}");
            checks += &format!("let _: *const {of} = exactly(&raw const *a{index});");
        } else {
            part += "_";
        }
        parts.push(part);
    }
    let pattern = match fields.chars().next() {
        None => String::new(),
        Some('{') => format!("{{ {} }}", parts.join(", ")),
        Some(_) => format!("({})", parts.join(", ")),
    };
    (pattern, checks)
}

/// Replaces the word `Self`, which means nothing in a free function.
fn replace_self(code: &str, this: &str) -> String {
    let is_in_word = |character: char| character.is_alphanumeric() || character == '_';
    let (mut replaced, mut done) = (String::new(), 0);
    for (at, word) in code.match_indices("Self") {
        if !code[..at].ends_with(is_in_word) && !code[at + word.len()..].starts_with(is_in_word) {
            replaced += &code[done..at];
            replaced += this;
            done = at + word.len();
        }
    }
    replaced + &code[done..]
}
