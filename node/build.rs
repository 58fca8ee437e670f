//! Links `ssi-quick` statically: it exists to start fast, and dynamic linking took a third of its start-up time.
//!
//! rustc supports static linking only for a whole build (`+crt-static`), and passes the C library's shared objects to the linker.
//! For this one program, linker scripts redirect those names to the static archives. Without the archives it is linked
//! dynamically.
//!
//! A development build of `ssi` is linked at a fixed address. Unoptimised, it has over 300,000 relocations, which cause
//! half of its page faults at start-up, and the tests start it 15,000 times.

use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAM: &str = "cargo:rustc-link-arg-bin=ssi-quick=";

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rustc-link-arg-bin=ssi=-no-pie");
    }
    let archives = ["libc.a", "libm.a", "libgcc_eh.a", "libgcc.a"];
    let native = std::env::var("HOST") == std::env::var("TARGET");
    if !native || !archives.iter().all(|archive| is_installed(archive)) {
        return Ok(());
    }
    let directory = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it")).join("archives");
    std::fs::create_dir_all(&directory)?;
    let group: Vec<String> = archives.iter().map(|archive| format!("-l:{archive}")).collect();
    for shared in ["libc.so", "libm.so", "libgcc_s.so"] {
        std::fs::write(directory.join(shared), format!("GROUP ( {} )\n", group.join(" ")))?;
    }
    println!("{PROGRAM}-L{}", directory.display());
    // Position-independent, so that address randomisation still applies.
    println!("{PROGRAM}-static-pie");
    Ok(())
}

/// True if the C compiler, which does the linking, finds `archive`.
fn is_installed(archive: &str) -> bool {
    let asked = Command::new("cc").arg(format!("-print-file-name={archive}")).output();
    asked.is_ok_and(|found| Path::new(String::from_utf8_lossy(&found.stdout).trim()).is_absolute())
}
