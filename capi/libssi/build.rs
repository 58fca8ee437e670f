//! Sets the library's soname.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // `rustc-cdylib-link-arg` would also apply the soname to libraries that depend on this one.
    println!("cargo:rustc-link-arg=-Wl,-soname,libssi.so.1");
}
