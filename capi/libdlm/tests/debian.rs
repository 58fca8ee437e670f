//! ABI tests: a program built against Debian's header and library, and Debian's `dlm_tool`, run with our libraries substituted.

use dlm::Handle;
use dlm::client::SOCKET_VARIABLE;
use dlm::server;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

const HEADER: &str = "/usr/include/libdlm.h";

/// The compiled test programs, and our libraries under their sonames.
struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Returns `None`, and prints why, if the header or the compiler is missing.
    fn get() -> Option<Fixture> {
        if !Path::new(HEADER).exists() {
            eprintln!("skipped: {HEADER} is not there (package libdlm-dev)");
            return None;
        }
        if Command::new("gcc").arg("--version").output().is_err() {
            eprintln!("skipped: gcc is not there");
            return None;
        }
        let bench = Fixture { dir: tempfile::tempdir().unwrap() };
        std::fs::create_dir(bench.libraries()).unwrap();
        for name in ["libdlm", "libdlm_lt"] {
            let link = bench.libraries().join(format!("{name}.so.3"));
            std::os::unix::fs::symlink(built(name), link).unwrap();
        }
        bench.compile("threaded", &["-D_REENTRANT", "-pthread"], "-ldlm");
        bench.compile("light", &[], "-ldlm_lt");
        Some(bench)
    }

    fn libraries(&self) -> PathBuf {
        self.dir.path().join("lib")
    }

    fn compile(&self, name: &str, flags: &[&str], library: &str) {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/program.c");
        let mut gcc = Command::new("gcc");
        gcc.args(["-Wall", "-Werror", "-O1", "-o"]).arg(self.dir.path().join(name)).arg(source);
        let made = gcc.args(flags).arg(library).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }

    fn command(&self, program: &Path, node: &TestServer) -> Command {
        let mut command = Command::new(program);
        command.env("LD_LIBRARY_PATH", self.libraries()).env(SOCKET_VARIABLE, &node.socket);
        command
    }

    fn program(&self, name: &str, what: &str, node: &TestServer) -> Command {
        let mut command = self.command(&self.dir.path().join(name), node);
        command.arg(what);
        command
    }

    fn run(&self, name: &str, what: &str) {
        let ended = self.program(name, what, &TestServer::start()).output().unwrap();
        assert!(ended.status.success(), "{name} {what}: {:?} {}", ended.status, errors(&ended));
    }
}

fn errors(ended: &Output) -> String {
    String::from_utf8_lossy(&ended.stderr).into_owned()
}

/// The library in target/PROFILE, where `cargo build` puts it.
fn built(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let mut places = test.ancestors().map(|directory| directory.join(format!("lib{name}.so")));
    places
        .find(|path| path.exists())
        .expect("the libraries are built first: cargo build -p libdlm -p libdlm_lt")
}

/// A standalone lock manager, on a thread that stops on drop.
struct TestServer {
    _dir: tempfile::TempDir,
    socket: PathBuf,
    stop: Arc<tokio::sync::Notify>,
}

impl TestServer {
    fn start() -> TestServer {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("dlm.sock");
        let (ready, is_ready) = std::sync::mpsc::channel();
        let (path, stop) = (socket.clone(), Arc::new(tokio::sync::Notify::new()));
        let stopped = Arc::clone(&stop);
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let locks = Handle::alone(1, None).await.unwrap();
                let listener = tokio::net::UnixListener::bind(&path).unwrap();
                ready.send(()).unwrap();
                tokio::select! {
                    () = server::run(listener, locks) => {}
                    () = stopped.notified() => {}
                }
            });
        });
        is_ready.recv().unwrap();
        TestServer { _dir: dir, socket, stop }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop.notify_one();
    }
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

macro_rules! scenarios {
    ($($name:ident: $program:literal $what:literal;)*) => {$(
        #[test]
        fn $name() {
            if let Some(bench) = Fixture::get() {
                bench.run($program, $what);
            }
        }
    )*};
}

scenarios! {
    callbacks_come_through_dispatch_and_values_travel: "threaded" "callbacks";
    callbacks_come_through_dispatch_in_the_light_library: "light" "callbacks";
    errors_are_those_of_the_manual: "threaded" "refusals";
    errors_are_those_of_the_manual_in_the_light_library: "light" "refusals";
    calls_that_wait_work_without_a_thread: "light" "waits";
    calls_that_wait_leave_the_status_in_the_block_in_the_threaded_library: "threaded" "waits";
    conversions_decide_persistence_and_orphans_are_adopted_at_once: "light" "orphans";
    lockspaces_are_made_shared_and_released: "threaded" "spaces";
    the_versions_are_told: "light" "versions";
    callbacks_come_in_a_thread_and_resources_are_locked: "threaded" "threads";
}

#[test]
fn the_next_holder_learns_that_the_last_one_died() {
    let Some(bench) = Fixture::get() else { return };
    let node = TestServer::start();
    let mut holder = bench.program("threaded", "hold", &node);
    let mut holder = KillOnDrop(holder.stdout(Stdio::piped()).spawn().unwrap());
    let mut value = BufReader::new(holder.0.stdout.take().unwrap()).lines();
    assert_eq!(value.next().unwrap().unwrap(), "held");
    let mut heir = bench.program("light", "inherit", &node);
    let mut heir = KillOnDrop(heir.stderr(Stdio::piped()).spawn().unwrap());
    // The holder's blocking callback proves that the second program is waiting.
    assert_eq!(value.next().unwrap().unwrap(), "called");
    holder.0.kill().unwrap();
    let mut why = String::new();
    std::io::Read::read_to_string(&mut heir.0.stderr.take().unwrap(), &mut why).unwrap();
    assert!(heir.0.wait().unwrap().success(), "{why}");
}

/// Finds Debian's `dlm_tool` and its library directory. It is installed, or unpacked under cargo's target because its package
/// starts a daemon.
fn dlm_tool() -> Option<(PathBuf, PathBuf)> {
    let library = built("libdlm");
    let target = library.ancestors().nth(2).expect("the library is in target/PROFILE");
    let roots = [Path::new("/"), &target.join("debian")];
    let place = |root: &&Path| (root.join("usr/sbin/dlm_tool"), root.join("usr/lib/x86_64-linux-gnu"));
    roots.iter().map(place).find(|(tool, _)| tool.exists())
}

#[test]
fn dlm_tool_joins_and_leaves_a_lockspace() {
    let Some(bench) = Fixture::get() else { return };
    let Some((tool, more)) = dlm_tool() else {
        return eprintln!("skipped: dlm_tool is not there (cargo xtask setup gets it)");
    };
    let node = TestServer::start();
    let libraries = std::env::join_paths([bench.libraries(), more]).unwrap();
    let run = |words: &[&str]| {
        bench.command(&tool, &node).env("LD_LIBRARY_PATH", &libraries).args(words).output().unwrap()
    };
    let joined = run(&["join", "films"]);
    assert!(joined.status.success(), "{}", errors(&joined));
    assert!(!run(&["-e", "1", "join", "films"]).status.success());
    let left = run(&["leave", "films"]);
    assert!(left.status.success(), "{}", errors(&left));
    assert!(!run(&["leave", "films"]).status.success());
    let both = run(&["joinleave", "films"]);
    assert!(both.status.success(), "{}", errors(&both));
}

/// The sorted exported symbols of a shared library.
fn functions(library: &Path) -> Option<Vec<String>> {
    let listed = Command::new("nm").args(["-D", "--defined-only"]).arg(library).output().ok()?;
    let text = String::from_utf8(listed.stdout).ok()?;
    let names = text.lines().filter_map(|line| line.split_whitespace().nth(2));
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    Some(names)
}

#[test]
fn our_libraries_have_every_function_of_debians_and_no_other() {
    for (name, ours) in [("libdlm.so", "libdlm"), ("libdlm_lt.so", "libdlm_lt")] {
        let debians = Path::new("/usr/lib/x86_64-linux-gnu").join(name);
        if !debians.exists() {
            return eprintln!("skipped: {} is not there", debians.display());
        }
        let Some(wanted) = functions(&debians) else { return eprintln!("skipped: nm is not there") };
        assert_eq!(functions(&built(ours)).unwrap(), wanted);
    }
}
