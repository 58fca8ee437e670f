//! Host files, and the lists of `ssirun --host`.
#![no_main]

use launcher::hosts::Resolver;
use std::path::PathBuf;
use std::sync::LazyLock;

const SEEDS: [&[u8]; 4] = [
    b"# hosts\nnode1 slots=4 max_slots=8\nnode2:2\n10.0.0.3\n\nlocalhost\n",
    b"node[1-2]:3,twin.a,NODE2,4",
    b"\xef\xbb\xbfnode[01-02,1] cpu=2\r\ntwin\r\n",
    b"\xff\xfen\0o\0d\0e\x001\0:\x002\0\r\0\n\0",
];

/// A file without a name, which ends with the process.
static FILE: LazyLock<(std::fs::File, PathBuf)> = LazyLock::new(|| {
    let name = std::env::temp_dir().join(format!("ssi-fuzz-{}", std::process::id()));
    let file = std::fs::File::create_new(&name).expect("a temporary file");
    std::fs::remove_file(name).expect("it is ours");
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
    (file, path.into())
});

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(SEEDS), |input: &[u8]| {
    let (view, path) = (ssi_fuzz::view(), &FILE.1);
    std::fs::write(path, input).expect("the file takes the input");
    let mut resolver = Resolver::new(&view, base::NodeId(1));
    for hosts in [resolver.file(path), resolver.list("--host", &String::from_utf8_lossy(input))] {
        match hosts {
            Ok(hosts) => assert!(!hosts.is_empty() && hosts.iter().all(|host| view.node(host.node).is_some())),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
});
