//! Compiles the library that programs with cluster-wide keys preload.

const SOURCE: &str = "src/system_v/preload.c";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    let output =
        std::path::Path::new(&std::env::var_os("OUT_DIR").expect("cargo sets it")).join("preload.so");
    let mut compiler = cc::Build::new().opt_level(2).debug(false).get_compiler().to_command();
    // Without the C library's symbol versions, it also loads in a shared root of another distribution.
    compiler.args(["-shared", "-s", "-nostdlib", SOURCE, "-Wl,--no-as-needed", "-l:libdl.so.2", "-o"]);
    assert!(compiler.arg(output).status().is_ok_and(|status| status.success()), "{compiler:?} failed");
}
