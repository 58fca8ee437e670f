//! Writes that override the `O_APPEND` of their descriptor.

use ssi_tests::{Cluster, cluster};

/// Runs the program on node 1.
pub fn check(cluster: &Cluster, path: &str) {
    let ran = cluster.command(1, &["python3", "-c", include_str!("append_flags.py"), path]).output().unwrap();
    match String::from_utf8_lossy(&ran.stdout) {
        said if said.starts_with("skipped: ") => print!("{said}"),
        said => assert_eq!(said, "right\n", "{ran:?}"),
    }
}

#[test]
fn a_write_that_declines_to_append_lands_at_its_offset() {
    check(&cluster!(2), "/ssi/f");
}
