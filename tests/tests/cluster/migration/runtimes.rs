//! Everyday programs move between nodes whose /tmp differs, and give the results of a run that stays.

use super::{Script, can_move};
use crate::launch::file;
use ssi_tests::cluster;

/// Saves `source` under `name` on /ssi, and runs `build` there. Then runs `command` in /tmp, on numbers that come in parts.
fn compare(name: &str, source: &str, build: &str, command: &str) {
    if !can_move() {
        return;
    }
    // No node fails here. With the usual timeouts, a node that a busy machine holds up for 3 s is DOWN, and the script
    // dies with it.
    let cluster = cluster!(3, "--lease=3s", "--failure-timeout=60s");
    let source = file(&cluster, name, source);
    cluster.ok(
        1,
        &format!("set -e; unset TMPDIR; cd /ssi; cp {source} .; onall mount -t tmpfs none /tmp; {build}"),
    );
    let run = |route: [u32; 4]| {
        // Each part is larger than a pipe, so the program is at work when it moves.
        let input = "while read n; do seq ${n}00000 ${n}20000; cat pid >&3; done";
        let pipeline =
            format!("{input} | (echo $BASHPID >pid; exec {command} 3>&-) | cksum; echo ${{PIPESTATUS[1]}}");
        let mut script =
            Script::start(&cluster, 1, &format!("unset TMPDIR; cd $(mktemp -d); exec 3>&1; {pipeline}"));
        for (part, node) in (1..).zip(route) {
            script.send(&part.to_string());
            let moved = cluster.ok(1, &format!("migrate {0} {node} && where_pid {0}", script.line()));
            assert_eq!(moved, node.to_string());
        }
        [script.finish(), script.line()]
    };
    let expected = run([1; 4]);
    assert!(!expected[0].ends_with(" 0") && expected[1] == "0", "{expected:?}");
    assert_eq!(run([2, 3, 1, 2]), expected);
}

#[test]
fn sort_with_temporary_files() {
    compare("unused", "", "", "sort -r -S 500K");
}

#[test]
#[ignore = "long"]
fn a_shell_script_with_a_child() {
    let source = "exec 4> >(tac >reversed; exit 7)
        while read -N 1000 text; do echo \"$text\" >&4; done
        exec 4>&-; wait $!; echo $?; cat reversed";
    compare("job.sh", source, "", "bash /ssi/job.sh");
}

#[test]
#[ignore = "long"]
fn node_js() {
    let source = "const fs = require('fs'), zlib = require('zlib'), device = fs.statSync('.').dev;
        process.on('exit', () => process.exitCode = Number(fs.statSync('.').dev != device));
        process.stdin.pipe(zlib.createGzip()).pipe(fs.createWriteStream('/tmp/all.gz')).on('close', () =>
            setTimeout(() => process.stdout.write(zlib.gunzipSync(fs.readFileSync('/tmp/all.gz'))), 10));";
    compare("job.js", source, "", "node /ssi/job.js");
}

#[test]
#[ignore = "long"]
fn ruby() {
    let source = "require 'tempfile'
        file = Tempfile.new
        Thread.new { STDIN.each_line { |line| file.puts line.to_i ** 2 } }.join
        file.close
        print File.read(file.path)";
    compare("job.rb", source, "", "ruby /ssi/job.rb");
}

#[test]
#[ignore = "long"]
fn java() {
    let source = "import java.nio.file.*;
        class Job { public static void main(String[] a) throws Exception {
            Files.copy(System.in, Path.of(\"all\"));
            System.gc();
            System.out.println(Files.readAllLines(Path.of(\"all\")).hashCode());
        } }";
    compare("Job.java", source, "javac Job.java", "java -cp /ssi Job");
}

#[test]
#[ignore = "long"]
fn go() {
    let source = r#"package main
        import ("bufio"; "os"; "time")
        func main() {
            file, _ := os.CreateTemp("", "")
            before, _ := file.Stat()
            out := bufio.NewWriter(file)
            for lines := bufio.NewScanner(os.Stdin); lines.Scan(); { out.WriteString(lines.Text()) }
            out.Flush()
            time.Sleep(time.Millisecond)
            all, _ := os.ReadFile(file.Name())
            if after, _ := os.Stat(file.Name()); os.SameFile(before, after) { os.Stdout.Write(all) }
        }"#;
    compare("job.go", source, "GOCACHE=/tmp/go go build job.go", "/ssi/job");
}

#[test]
#[ignore = "long"]
fn python_with_sqlite_tqdm_and_a_tcp_connection() {
    let source = "import os, socket, sqlite3, subprocess, sys, tqdm
with socket.create_server(('127.0.0.1', 0)) as server:
    connection = socket.create_connection(server.getsockname()).makefile('rwb')
    with server.accept()[0] as peer:
        subprocess.Popen('cat', stdin=peer, stdout=peer)
database = sqlite3.connect(f'/ssi/{os.getpid()}.db')
database.execute('create table t (n)')
for line in tqdm.tqdm(sys.stdin.buffer, file=open('progress', 'w')):
    if line.endswith(b'00\\n'):
        connection.write(line), connection.flush()
        database.execute('insert into t values (?)', [int(connection.readline())])
database.commit()
print(*database.execute('select * from t'), *database.execute('pragma integrity_check'))";
    compare("job.py", source, "", "/usr/bin/python3 /ssi/job.py");
}
