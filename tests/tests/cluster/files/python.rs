//! A Python process on a node that evaluates one line at a time: system calls in a chosen order across nodes.

use ssi_tests::Cluster;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

const PROGRAM: &str = r#"
import errno, mmap, os, signal, struct, subprocess, sys
from fcntl import *
def interrupted(*_): raise OSError(errno.EINTR, "")
signal.signal(signal.SIGALRM, interrupted)
def opened(name): return os.open("/ssi/" + name, os.O_RDWR | os.O_CREAT)
def call(fd, command, kind, start, length):
    return struct.unpack("hhqqi4x", fcntl(fd, command, struct.pack("hhqqi4x", kind, 0, start, length, 0)))
def lock(*arguments): call(*arguments)
def holder(fd, start):
    kind, _, *rest = call(fd, F_GETLK, F_WRLCK, start, 1)
    return "nobody" if kind == F_UNLCK else rest
for line in sys.stdin:
    try: result = eval(line)
    except OSError as error: result = errno.errorcode[error.errno]
    print("ok" if result is None else result, flush=True)
"#;

pub struct Python {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Python {
    /// Starts Python on `node`, with the file `name` open as `f`.
    pub fn on(cluster: &Cluster, node: u32, name: &str) -> Python {
        let mut command = cluster.command(node, &["python3", "-c", PROGRAM]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut python = Python { output: BufReader::new(child.stdout.take().unwrap()), child };
        python.eval(&format!("(f := opened('{name}'))")).parse::<u32>().unwrap();
        python
    }

    pub fn start(&mut self, line: &str) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    pub fn result(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    pub fn eval(&mut self, line: &str) -> String {
        self.start(line);
        self.result()
    }

    #[track_caller]
    pub fn ok(&mut self, line: &str) {
        assert_eq!(self.eval(line), "ok", "{line}");
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
