//! Compiles the library that the NFS server preloads.

const SOURCES: [&str; 12] = [
    "access.c",
    "attributes.c",
    "descriptors.c",
    "grace.c",
    "handles.c",
    "listings.c",
    "locks.c",
    "opens.c",
    "process.c",
    "proof.c",
    "waits.c",
    "writes.c",
];

fn main() {
    println!("cargo::rerun-if-changed=src/preload");
    let output =
        std::path::Path::new(&std::env::var_os("OUT_DIR").expect("cargo sets it")).join("preload.so");
    let mut compiler = cc::Build::new().opt_level(2).debug(false).get_compiler().to_command();
    // Without the C library's symbol versions, it also loads in a shared root of another distribution.
    compiler.args(["-shared", "-s", "-nostdlib", "-U_FORTIFY_SOURCE"]);
    compiler.args(SOURCES.map(|name| format!("src/preload/{name}"))).args(["-lgcc", "-o"]).arg(output);
    assert!(compiler.status().is_ok_and(|status| status.success()), "{compiler:?} failed");
}
