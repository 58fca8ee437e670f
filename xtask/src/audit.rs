//! Checks the licences and security advisories of all dependencies, with cargo-deny and deny.toml.
//!
//! It is not part of `test`: it needs the network, and new advisories would make an unchanged commit fail.

use crate::error::Error;
use crate::paths::cargo;

/// Runs `cargo xtask audit`.
pub fn command() -> Result<(), Error> {
    if cargo("deny --version").checked().is_err() {
        println!("audit: cargo-deny is missing; installing it, which takes some minutes");
        println!("audit: $ cargo install cargo-deny --locked");
        cargo("install cargo-deny --locked").on_terminal()?;
    }
    println!("audit: $ cargo deny --all-features check");
    cargo("deny --all-features check").on_terminal()?;
    println!("audit: the same for the program that packs the RPM");
    cargo("deny --manifest-path packaging/rpm/Cargo.toml check").on_terminal()
}
