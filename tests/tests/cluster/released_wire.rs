//! Fails if a message of a release changes on the wire. Every expected value comes from a release: repair the code,
//! never the value.
//!
//! `released_wire/COMMIT.txt` lists the protobuf messages of the last release, and of the oldest one from which an
//! upgrade can roll. `headers` has that one's examples of the other formats.

mod extract;
mod headers;
mod schema;

use schema::Schema;
use std::fs;
use std::path::Path;
use std::process::Command;

const OLDEST_SCHEMA: &str = include_str!("released_wire/ad6680d.txt");
const LAST_SCHEMA: &str = include_str!("released_wire/4765d7e.txt");

fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// The oldest schema, with the changes that are known to be compatible.
fn expected_schema() -> Schema {
    let mut schema = schema::parse(OLDEST_SCHEMA);
    // This field was widened to 64 bits. Both types are varints, and the upper half is 0 for ranks that were not spawned dynamically.
    schema.get_mut("launcher::protocol::Fence").unwrap().get_mut(&2).unwrap().kind = "uint64,repeated".into();
    // `service::Group` decodes its own fields from the batch queue's messages. The `moved` tags are now only its own; both decode the `shared` tag.
    for (name, moved, shared) in [("Request", &[10, 11, 13, 23][..], 20), ("Reply", &[113, 114], 1)] {
        let queue = schema.get_mut(&format!("batch::wire::{name}")).unwrap();
        let mut group: schema::Fields = moved.iter().map(|tag| queue.remove_entry(tag).unwrap()).collect();
        group.insert(shared, queue[&shared].clone());
        schema.insert(format!("service::group::{name}"), group);
    }
    schema
}

#[test]
fn protobuf_messages_keep_their_tags_types_and_values() {
    let current = extract::schema(workspace());
    let releases = [expected_schema(), schema::parse(LAST_SCHEMA)];
    let problems = releases.map(|released| schema::incompatibilities(&released, &current)).concat();
    assert!(problems.is_empty(), "released messages have changed:\n{}", problems.join("\n"));
}

#[test]
fn the_stored_schemas_are_those_of_the_releases() {
    assert_is_schema_of("ad6680d", OLDEST_SCHEMA);
    assert_is_schema_of("4765d7e", LAST_SCHEMA);
}

fn assert_is_schema_of(release: &str, stored: &str) {
    let tree = tempfile::tempdir().unwrap();
    let archive = tree.path().join("release.tar");
    let git =
        Command::new("git").current_dir(workspace()).args(["archive", release, "-o"]).arg(&archive).output();
    if !git.is_ok_and(|output| output.status.success()) {
        println!("skipped: git cannot read commit {release}");
        return;
    }
    assert!(Command::new("tar").current_dir(&tree).arg("-xf").arg(&archive).status().unwrap().success());
    let extracted = schema::format(&extract::schema(tree.path()));
    if extracted != stored {
        let correct = Path::new(env!("CARGO_TARGET_TMPDIR")).join("schema.txt");
        fs::write(&correct, extracted).unwrap();
        panic!(
            "released_wire/{release}.txt is not the schema of {release}; replace it with {}",
            correct.display()
        );
    }
}

#[test]
fn fabric_services_keep_their_numbers() {
    use fabric::service::*;
    use service::numbers::*;
    let lower = [TREE, MEMBERSHIP, PROCESSES, LOAD, METADATA, OBJECTS, ADMIN, REPLOG, LOCKS];
    assert_eq!(lower.map(|service| service.0), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
    let upper = [JOBS, QUEUE, MIGRATION, LEVELLER, FILE_CALLBACKS, METADATA_GROUP];
    assert_eq!(upper.map(|service| service.0), [20, 21, 28, 29, 0x100, 0x101]);
    let later = [RECORDS, RECORD_NOTICES, SERVICE_LOGS, ADDRESS_POLLS, ADDRESS_INSPECTIONS, FORWARDERS];
    assert_eq!(later.map(|service| service.0), [22, 23, 24, 25, 26, 42]);
    let later = [MOUNT_INSPECTIONS, SYSTEM_V_OBJECTS, FENCING_CHECKS, PROVISION, PATH_TESTS, FIFO_HANDOVERS];
    assert_eq!(later.map(|service| service.0), [43, 47, 50, 60, 70, 0x110]);
}

#[test]
fn local_services_keep_their_names() {
    assert_eq!(admin::wire::SERVICE, "admin");
    assert_eq!(batch::SERVICE, "queue");
    assert_eq!(dlm::client::wire::SERVICE, "locks");
    assert_eq!(launcher::registry::SERVICE, "jobs");
    assert_eq!(lustre_like_fs::local::SERVICE, "files");
    assert_eq!(pm::migrate::SERVICE, "migration");
    // These constants are private or in other crates, so look for their definitions.
    for (directory, name) in [
        ("pm/src", "tasks"),
        ("node/src", "pids"),
        ("node/src", "timeouts"),
        ("address/src", "addresses"),
        ("exports/src", "mounts"),
        ("ipc/src", "ipc"),
        ("ipc/src", "ipc-keys"),
        ("keepalive/src", "services"),
        ("keepalive/src", "services-halt"),
        ("node/src", "memlock"),
        ("node/src", "fabric-test"),
        ("node/src", "utilisation"),
        ("pm/src", "forwarders"),
        ("provision/src", "provision"),
        ("service/src", "replicas"),
        ("shared-disk/src", "shared-disk"),
        ("volume/src", "volumes"),
    ] {
        let definition = format!("SERVICE: &str = {name:?};");
        let files = extract::files(&workspace().join(directory));
        let is_defined = files.iter().any(|file| fs::read_to_string(file).unwrap().contains(&definition));
        assert!(is_defined, "{directory} has no `{definition}`");
    }
}

#[test]
fn task_streams_keep_their_numbers() {
    use pm::wire::*;
    assert_eq!([STDIN, STDOUT, STDERR, CHANNEL, SIGNALS, TERMINAL], [0, 1, 2, 3, 4, 5]);
    assert_eq!([REFUSED, TO_THE_END], [u64::MAX; 2]);
}

#[test]
fn lock_clients_keep_their_status_codes() {
    use dlm::client::status::*;
    let errors = [NOT_PERMITTED, NOT_FOUND, AGAIN, LIMIT_REACHED, NO_ACCESS, BUSY, EXISTS, LOCKSPACE_REMOVED];
    assert_eq!(errors, [1, 2, 11, 12, 13, 16, 17, 19]);
    let errors =
        [INVALID, NOT_PERSISTED, DEADLOCK, NO_QUORUM, HAS_CHILDREN, DISCONNECTED, TIMED_OUT, UNLOCKING];
    assert_eq!(errors, [22, 28, 35, 37, 39, 107, 110, 115]);
    assert_eq!([OK, CANCELLED, UNLOCKED, IN_PROGRESS], [0, 0x1_0001, 0x1_0002, 0x1_0003]);
    assert_eq!([DEMOTED, VALUE_NOT_VALID, OTHER_MODE], [1, 2, 4]);
}
