//! `ssi wikid` on a local cluster, and a client that speaks to it as Maui does.

use crate::Cluster;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Stdio};

/// A running `ssi wikid`; it ends with this value.
pub struct Wikid {
    process: Child,
    /// The loopback address on which `ssi wikid` listens.
    pub address: SocketAddr,
}

impl Wikid {
    /// Starts `ssi wikid` on the host, with further options.
    pub fn start(cluster: &Cluster, options: &[&str]) -> Wikid {
        let mut command = cluster.ssi();
        command
            .args(["wikid", "--listen", "127.0.0.1:0"])
            .args(options)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = command.spawn().expect("ssi starts");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("piped")).read_line(&mut line).expect("it prints text");
        Wikid {
            address: line.trim().trim_start_matches("listening on ").parse().expect("wikid listens"),
            process,
        }
    }

    /// Sends a request, and returns the body of the reply.
    pub fn call(&self, body: &str) -> String {
        self.send(&format!("{:08}\n{body}", body.len()))
    }

    /// Sends a raw frame, and returns the body of the reply.
    pub fn send(&self, frame: &str) -> String {
        let mut stream = TcpStream::connect(self.address).expect("wikid accepts");
        stream.write_all(frame.as_bytes()).expect("wikid reads");
        let mut reply = String::new();
        stream.read_to_string(&mut reply).expect("wikid replies");
        let body = reply.split_off(9);
        assert_eq!(reply, format!("{:08}\n", body.len()));
        body
    }
}

impl Drop for Wikid {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
