//! Records a small release, and then breaks it in each way that the lint must notice.

use super::*;

/// The kind of break, the released code, and the text in it that is replaced.
type Change = (&'static str, &'static str, &'static str, &'static str);

#[rustfmt::skip]
const BREAKS: &[Change] = &[
    ("function_gone", "pub fn f() {}", "pub fn f() {}", ""),
    ("function_private", "pub fn f() {}", "pub ", "pub(crate) "),
    ("type_gone", "pub struct S(u8);", "S", "T"),
    ("macro_gone", "#[macro_export] macro_rules! m { () => {} } pub use m as n;", "pub use m as n;", ""),
    ("second_path_gone", "pub struct S; pub mod m { pub use super::S; }", "pub use", "use"),
    ("second_path_differs", "pub struct S; pub mod m { pub use super::S; }", "use super::S", "struct S"),
    ("glob_gone", "mod m { pub fn f() {} } pub use m::*;", "pub use m::*;", ""),
    ("shown_from_hidden", "#[doc(hidden)] pub mod m { pub struct S { pub a: u8 } } pub use m::S;", "u8", "u16"),
    ("glob_from_hidden", "#[doc(hidden)] pub mod m { pub fn f(_: u8) {} } pub use m::*;", "u8", "u16"),
    ("hidden_and_changed", "pub fn f(_: u8) {}", "pub fn f(_: u8)", "#[doc(hidden)] pub fn f(_: u16)"),
    ("parameter_added", "pub fn f(_: u8) {}", "_: u8", "_: u8, _: u8"),
    ("parameter_coerces", "pub fn f(_: &Vec<u8>) {}", "Vec<u8>", "[u8]"),
    ("parameter_generic", "pub fn f(_: u8) {}", "u8", "impl Into<u8>"),
    ("parameter_static", "pub fn f(_: &str) {}", "&str", "&'static str"),
    ("foreign_type", "pub fn f(_: std::io::Error) {}", "io", "fmt"),
    ("result_added", "pub fn f() { loop {} }", "f()", "f() -> bool"),
    ("result_borrows", "pub struct S; impl S { pub fn f<'a>(&'a self, _: &str) -> &'a u8 { &0 } }", "&str", "&'a str"),
    ("elided_result", "pub struct S; impl S { pub fn f(&self, _: &str) -> &u8 { &0 } }", "(&self, _: &str) -> &",
        "<'a>(&self, _: &'a str) -> &'a "),
    ("receiver", "pub struct S; impl S { pub fn f(&self) {} }", "&self", "&mut self"),
    ("unsafe_added", "pub fn f() {}", "fn", "unsafe fn"),
    ("const_removed", "pub const fn f() {}", "const ", ""),
    ("async_removed", "pub async fn f() {}", "async ", ""),
    ("future_not_send", "pub async fn f() { let _a = Box::new(0); async {}.await }", "Box", "std::rc::Rc"),
    ("local_future", "pub async fn f(_: std::rc::Rc<u8>) {}", "u8", "u16"),
    ("bound_added", "pub fn f<T: Clone>(_: T) {}", "Clone", "Clone + Send"),
    ("where_added", "pub fn f<T>(_: T) {}", "{}", "where T: 'static {}"),
    ("impl_bound_added", "pub fn f(_: impl Fn(&u8) -> u8) {}", "-> u8", "-> u8 + Send"),
    ("result_bound_lost", "pub fn f() -> impl Clone + Default {}", " + Default", ""),
    ("type_bound_added", "pub struct S<T>(T);", "<T>", "<T: Copy>"),
    ("block_bound_added", "pub struct S<T>(T); impl<T> S<T> { pub fn f() {} }", "impl<T>", "impl<T: Copy>"),
    ("constant_type", "pub const C: u8 = 0;", "u8", "u16"),
    ("constant_is_static", "pub const C: std::sync::Once = std::sync::Once::new();", "const", "static"),
    ("static_type", "pub static C: u8 = 0;", "u8", "u16"),
    ("associated_constant", "pub struct S; impl S { pub const C: u8 = 0; }", "u8", "u16"),
    ("alias", "pub type A<T> = Vec<T>;", "Vec", "Option"),
    ("field_added", "pub struct S { pub a: u8 }", "u8", "u8, pub b: u8"),
    ("hidden_field_added", "pub struct S { pub a: u8 }", "u8", "u8, #[doc(hidden)] pub b: u8"),
    ("private_field_added", "pub struct S { pub a: u8 }", "u8", "u8, b: u8"),
    ("tuple_field_added", "pub struct S(pub u8);", "u8", "u8, pub u8"),
    ("unit_gains_field", "pub struct S;", "S", "S(u8)"),
    ("field_private", "pub struct S { pub a: u8, b: u8 }", "pub a", "a"),
    ("field_type", "pub struct S { pub a: u8, b: i8 }", "u8", "u16"),
    ("struct_non_exhaustive", "pub struct S { pub a: u8 }", "pub struct", "#[non_exhaustive] pub struct"),
    ("variant_added", "pub enum E { A }", "A", "A, B"),
    ("hidden_variant_added", "pub enum E { A }", "A", "A, #[doc(hidden)] B"),
    ("variant_gone", "#[non_exhaustive] pub enum E { A, B }", ", B", ""),
    ("variant_type", "pub enum E { A(u8) }", "u8", "u16"),
    ("variant_field_added", "pub enum E { A { a: u8 } }", "u8", "u8, b: u8"),
    ("enum_non_exhaustive", "pub enum E { A }", "pub", "#[non_exhaustive] pub"),
    ("derive_gone", "#[derive(Clone, Copy)] pub struct S;", ", Copy", ""),
    ("send_lost", "pub struct S(Box<u8>);", "Box", "std::rc::Rc"),
    ("conversion_gone", "pub struct S; impl From<&S> for u8 { fn from(_: &S) -> Self { 0 } }", "u8", "u16"),
    ("associated_type", "pub struct S; impl std::ops::Not for S { type Output = u8; fn not(self) -> u8 { 0 } }",
        "u8", "i8"),
    ("required_method_added", "pub trait T { fn f(&self); }", ";", "; fn g(&self);"),
    ("required_type_added", "pub trait T { type A: Clone; }", ";", "; type B;"),
    ("default_removed", "pub trait T { fn f(&self) {} }", " {}", ";"),
    ("trait_method_changed", "pub trait T { fn f(&self, _: u8) {} }", "u8", "u16"),
    ("supertrait_added", "pub trait T {}", "T", "T: Send"),
    ("supertrait_removed", "pub trait T: Send {}", ": Send", ""),
    ("no_longer_dyn", "pub trait T {}", "{}", "{ fn f<A>(&self) {} }"),
];

#[rustfmt::skip]
const HARMLESS: &[Change] = &[
    ("hidden", "pub struct S { pub a: u8 }", "pub struct", "#[doc(hidden)] pub struct"),
    ("renamed", "pub fn f(_: S) {} pub struct S;", "struct S", "struct T; #[doc(hidden)] pub use T as S"),
    ("moved", "pub enum E { A }", "pub enum E { A }", "mod m { pub enum E { A } } pub use m::*;"),
    ("spelled_out", "pub type A = u8; pub fn f(a: A) {}", "a: A", "b: u8"),
    ("never_shown", "#[doc(hidden)] pub fn f() {}", "f()", "g()"),
    ("hidden_module", "#[doc(hidden)] pub mod m { pub struct S; impl S { pub fn f() {} } }", "S", "T"),
    ("hidden_alias", "pub struct S; #[doc(hidden)] pub use S as T;", "as T", "as U"),
    ("hidden_field", "pub struct S { #[doc(hidden)] pub a: u8 }", "a: u8", "b: u8"),
    ("hidden_variant", "pub enum E { A, #[doc(hidden)] B }", "B", "C"),
    ("hidden_method", "pub struct S; #[doc(hidden)] impl S { pub fn f() {} }", "f()", "g()"),
    ("unnamed_type", "mod m { pub struct S; } pub fn f(_: m::S) -> m::S { m::S }", "S", "T"),
    ("open_struct_grows", "#[non_exhaustive] pub struct S { pub a: u8 }", "u8", "u8, pub b: u8"),
    ("opaque_struct_grows", "pub struct S { a: u8 }", "u8", "u8, pub b: u8"),
    ("open_enum_grows", "#[non_exhaustive] pub enum E { A }", "A", "A, B"),
    ("provided_method_added", "pub trait T { fn f(&self); }", ";", "; fn g(&self) {}"),
    ("bound_removed", "pub fn f<T: Clone>(_: T) {}", ": Clone", ""),
];

const SOURCE: &str = r#"
    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Config {
        /// A default is not given.
        pub name: String,
        #[serde(default = "port")]
        pub port: u16,
        pub(crate) labels: Option<BTreeMap<String, String>>,
    }
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Security { Encrypted, Plain }
    #[derive(Serialize)]
    struct Row { pid: u32, #[serde(rename = "type")] kind: u8 }
    fn show() {
        let mut all = json!({"node": a < b, "disk": {"total": 1, "free": 2}});
        all["rate"] = json!(1);
        let attributes = vec![("Job_Name", json!(name)), ("queue", json!(1))];
        let labels = ["user", "state"];
        metrics.gauge("ssi_jobs", "Jobs.", &labels);
        metrics.counter("ssi_bytes_total", "Bytes.", &["path"]);
    }
    #[cfg(test)]
    mod tests { fn expected() { json!({"total": 1, "free": 2, "other": 3}); } }
"#;

fn entries(facts: BTreeSet<Fact>, directory: &Path) -> Vec<Entry> {
    std::fs::write(directory.join("release.txt"), record::format("release", &facts)).unwrap();
    record::read(directory).unwrap()
}

/// Compiles a crate with one module for each change, before or after it, and documents it.
fn build(directory: &Path, is_changed: bool) -> Compiler {
    let module = |(name, code, old, new): &Change| {
        assert!(code.contains(old), "{name}");
        format!("pub mod {name} {{ {} }}\n", if is_changed { code.replace(old, new) } else { (*code).into() })
    };
    std::fs::write(
        directory.join("sample.rs"),
        BREAKS.iter().chain(HARMLESS).map(module).collect::<String>(),
    )
    .unwrap();
    let run = |line: &str| {
        Cmd::line(line).args("sample.rs --edition=2024 --crate-type=lib".split(' ')).directory(directory)
    };
    run("rustc --emit=metadata -Awarnings").checked().unwrap();
    run(&format!("rustdoc {}", rustdoc::OPTIONS)).env("RUSTC_BOOTSTRAP", "1").checked().unwrap();
    Compiler::new(&[("sample".into(), directory.join("libsample.rmeta"))], directory).unwrap()
}

#[test]
fn each_break_of_a_rust_item_is_found_and_nothing_else() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    let released = build(directory, false);
    let docs = Crate::read(&directory.join("doc/sample.json")).unwrap();
    let entries = entries(rustdoc::facts(&[docs], &released).unwrap(), directory);
    assert_eq!(violations(&entries, &released, directory).unwrap(), [""; 0]);

    let found = violations(&entries, &build(directory, true), directory).unwrap();
    let is_found = |(name, ..): &&Change| {
        found.iter().any(|line| ["::", ":"].iter().any(|end| line.contains(&format!("sample::{name}{end}"))))
    };
    let missed: Vec<_> = BREAKS.iter().filter(|change| !is_found(change)).collect();
    let accused: Vec<_> = HARMLESS.iter().filter(is_found).collect();
    assert!(missed.is_empty() && accused.is_empty(), "missed {missed:?}, accused {accused:?}: {found:#?}");
    let expected = "mod sample::constant_type: `const C: u8`: `u16` and `u8` are different types";
    assert!(found.iter().any(|line| line.ends_with(expected)), "{found:#?}");
}

#[test]
fn each_break_of_a_name_is_found_and_nothing_else() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    std::fs::write(directory.join("main.rs"), SOURCE).unwrap();
    std::fs::write(directory.join("compat.rs"), SOURCE).unwrap();
    let entries = entries(names::facts(directory).unwrap(), directory);
    let compiler = Compiler::new(&[], &directory.join("target")).unwrap();
    for (old, new, reason) in [
        ("pub port", "pub number", "`port` is gone"),
        ("pub port", "#[serde(skip)] pub port", "`port` is gone"),
        ("#[serde(default = \"port\")]", "", "`port` is now required"),
        ("pub name: String,", "pub name: String, pub id: u32,", "`id` is now required"),
        ("Encrypted, Plain", "Encrypted", "`plain` is gone"),
        ("lowercase", "UPPERCASE", "is gone"),
        ("#[serde(rename = \"type\")]", "", "`type` is gone"),
        ("\"node\"", "\"host\"", "`node` is gone"),
        (", \"free\": 2}}", "}}", "`free` is gone"),
        ("\"rate\"", "\"speed\"", "`rate` is gone"),
        ("Job_Name", "name", "`Job_Name` is gone"),
        ("ssi_jobs", "ssi_tasks", "`ssi_jobs` is gone"),
        ("\"user\", ", "", "`user` is gone"),
        ("\"path\"", "", "`path` is gone"),
        ("metrics.counter", "metrics.gauge", "`counter` is gone"),
        ("pub name: String,", "pub name: String, pub id: Option<u32>,", ""),
        ("Plain", "#[serde(alias = \"plain\")] Open, Other", ""),
        ("\"total\": 1, \"free\": 2}}", "\"free\": 2, \"used\": 0, \"total\": 1}}", ""),
        ("struct Row", "struct Process", ""),
        ("\"other\"", "\"another\"", ""),
    ] {
        assert!(SOURCE.contains(old), "{old}");
        std::fs::write(directory.join("main.rs"), SOURCE.replace(old, new)).unwrap();
        let found = violations(&entries, &compiler, directory).unwrap().join("\n");
        assert!(found.contains(reason) && found.is_empty() == reason.is_empty(), "{old} to {new}: {found}");
    }
}

#[test]
fn a_damaged_line_of_the_record_fails_unless_it_is_lost() {
    let scratch = tempfile::tempdir().unwrap();
    let compiler = Compiler::new(&[], scratch.path()).unwrap();
    let check = |text: &str| {
        std::fs::write(scratch.path().join("r.txt"), text).unwrap();
        violations(&record::read(scratch.path()).unwrap(), &compiler, scratch.path())
    };
    let subject = "type<T> std::ops::Range<T>";
    assert_eq!(check(&format!("{subject}\n  field start: T\n  lost field begin: T\n")).unwrap(), [""; 0]);
    for text in ["kind std\n  use fs\n", "mod std\n  has fs\n", "mod std::process\n  fn id\n"] {
        let found = check(text).unwrap().concat();
        assert!(found.contains("r.txt:2") && found.contains("malformed"), "{found}");
    }
    // No piece of a claim makes the parser panic.
    let claims = [
        "const unsafe fn f<'a, T: Fn(é) -> u8>(&'a self, _) -> [T; 2] where T: Send",
        "variant A { é: (é), .. }",
    ];
    for claim in claims {
        for (at, _) in claim.char_indices() {
            for piece in [&claim[..at], &claim[at..]] {
                assert!(program::line(&Fact::new(subject, piece)).starts_with("const _"));
            }
        }
    }
}
