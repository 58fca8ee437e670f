//! The pages of the guide are short, and the commands of each run on a new local cluster of three nodes.
//!
//! A page may use a fixed port only in the node view, where each node has a network namespace of its own.

use super::{checkout, follow, read, steps};

/// What can be read in five minutes.
const WORDS_MAX: usize = 800;
/// What the guide's first page asks the reader to do before any other.
const START: &str =
    "```console\n$ export PATH=$PWD/target/demo:$PATH\n$ ssi cluster up --nodes 3\n...\n```\n";

macro_rules! pages {
    ($($name:ident)*) => {
        const TESTED: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            #[ignore = "long"]
            fn $name() {
                let page = read(concat!("docs/guide/", stringify!($name), ".md"));
                follow(&format!("{START}{page}"), steps(START).len() + 1);
            }
        )*
    };
}

pages! {
    commands parallel batch arrays slurm files restore moving checkpoints
    users queue health maintenance growing repair backup services access upgrade
}

#[test]
fn every_page_is_short_and_tested_and_ends_with_links() {
    for entry in std::fs::read_dir(checkout().join("docs/guide")).unwrap() {
        let path = entry.unwrap().path();
        let (name, page) =
            (path.file_stem().unwrap().to_str().unwrap(), std::fs::read_to_string(&path).unwrap());
        let words = page.split_whitespace().count();
        assert!(words <= WORDS_MAX, "{name} has {words} words; move its details to the reference");
        assert!(steps(&page).is_empty() || TESTED.contains(&name), "add {name} to the pages of this file");
        let last = page.rsplit("\n## ").next().unwrap();
        assert!(last.starts_with("See also\n") && last.contains("](../"), "{name} does not end with links");
    }
}
