//! Runs iperf3 with one stream.

use crate::Error;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// Runs both commands, and returns the throughput in MiB a second.
pub fn between(server: Command, mut client: Command) -> Result<f64, Error> {
    let mut server = Server::start(server)?;
    let client = client.stdin(Stdio::null()).output()?;
    server.0.wait()?;
    let report: serde_json::Value = serde_json::from_slice(&client.stdout)?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    let why = || format!("iperf3: {}", report["error"].as_str().unwrap_or("no figure in its report"));
    Ok(bits.ok_or_else(why)? / 8.0 / f64::from(1 << 20))
}

/// A server for one client, killed on drop.
struct Server(Child);

impl Server {
    fn start(mut command: Command) -> Result<Server, Error> {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("iperf3 (Debian package iperf3): {error}"))?;
        let output = child.stdout.take().ok_or("iperf3 without output")?;
        let server = Server(child);
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        if !lines.any(|line| line.contains("listening")) {
            return Err("the server of iperf3 ended".into());
        }
        // Keep draining its output: a closed pipe would kill it.
        std::thread::spawn(move || lines.for_each(drop));
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The server may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
