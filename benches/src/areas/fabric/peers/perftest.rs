//! Runs a perftest server and client, each on an RDMA device. They show the cost of raw verbs.

use crate::Error;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv6Addr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// An RDMA device, and the address that one end uses on it.
#[derive(Clone, Debug)]
pub struct RdmaDevice {
    pub name: String,
    /// The index of the address in the port's GID table.
    pub gid: u32,
    pub address: IpAddr,
}

/// The devices that have an IP address on their first port, sorted by name.
pub fn devices() -> Vec<RdmaDevice> {
    let entries = std::fs::read_dir("/sys/class/infiniband").into_iter().flatten().flatten();
    let mut devices: Vec<RdmaDevice> =
        entries.filter_map(|entry| read_device(&entry.path(), entry.file_name().to_str()?)).collect();
    devices.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    devices
}

/// Picks the device's first RoCE v2 address that is IPv4, or else any that is not link-local.
fn read_device(path: &Path, name: &str) -> Option<RdmaDevice> {
    let port = path.join("ports/1");
    let read_entry =
        |part: &str, gid: u32| std::fs::read_to_string(port.join(part).join(gid.to_string())).ok();
    let table = (0..256).map_while(|gid| Some((gid, read_entry("gids", gid)?)));
    let usable = table.filter_map(|(gid, text)| {
        let is_routed = read_entry("gid_attrs/types", gid)?.trim() == "RoCE v2";
        let address = text.trim().parse::<Ipv6Addr>().ok()?.to_canonical();
        let is_own = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
        (is_routed && !is_own).then(|| RdmaDevice { name: name.to_owned(), gid, address })
    });
    usable.min_by_key(|device| (device.address.is_ipv6(), device.gid))
}

/// A perftest program, and the value to take from its report.
pub struct PerftestProgram {
    pub name: &'static str,
    /// Its arguments, without those that select the device.
    pub words: &'static str,
    /// The heading of the report's column to read.
    pub column: &'static str,
    /// The factor that makes the column comparable with our result.
    pub times: f64,
}

impl PerftestProgram {
    /// The command lines of the server and the client, for printing.
    pub fn shown(&self, sleeps: bool, ends: &[RdmaDevice; 2]) -> String {
        let [server, client] = ends.each_ref().map(|device| self.command(sleeps, device).join(" "));
        format!("{server}; {client} 127.0.0.1")
    }

    fn command(&self, sleeps: bool, device: &RdmaDevice) -> Vec<String> {
        let mut words = vec![self.name.to_owned()];
        words.extend(self.words.split_whitespace().map(str::to_owned));
        words.extend(["-F", "-d", &device.name, "-x", &device.gid.to_string()].map(str::to_owned));
        // The bandwidth tests always poll, whatever their flags.
        if sleeps && self.name.ends_with("_lat") {
            words.push("-e".to_owned());
        }
        words
    }

    /// Runs the program once between two devices, and returns the scaled column.
    pub fn once(&self, sleeps: bool, ends: &[RdmaDevice; 2]) -> Result<f64, Error> {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string();
        let command = |device: &RdmaDevice| {
            // Line buffering lets us see when the server listens.
            let mut command = Command::new("stdbuf");
            command.arg("-oL").args(self.command(sleeps, device)).args(["-p", &port]).stdin(Stdio::null());
            command
        };
        let mut server = Server::start(command(&ends[0]))?;
        let client = command(&ends[1]).arg("127.0.0.1").output()?;
        server.0.wait()?;
        let report = String::from_utf8_lossy(&client.stdout);
        let stderr = String::from_utf8_lossy(&client.stderr);
        let why = || format!("{}: no {}: {report}{stderr}", self.name, self.column);
        Ok(read(&report, self.column).ok_or_else(why)? * self.times)
    }
}

/// The value of a column in the last table. The headings are in the line that begins with `#bytes`.
fn read(report: &str, column: &str) -> Option<f64> {
    let lines: Vec<&str> = report.lines().map(str::trim).collect();
    let title = lines.iter().rposition(|line| line.starts_with("#bytes"))?;
    // Units follow the names in brackets, and `99% percentile[usec]` contains a space.
    let titles = lines[title].replace("% percentile", "%");
    let index = titles.split_whitespace().position(|title| title.starts_with(column))?;
    // `BW peak[MB/sec]` and `BW average[MB/sec]` are two words each.
    let before = titles.split_whitespace().take(index).filter(|title| *title == "BW").count();
    lines.get(title + 1)?.split_whitespace().nth(index - before)?.parse().ok()
}

/// A server for one client, killed on drop.
struct Server(Child);

impl Server {
    fn start(mut command: Command) -> Result<Server, Error> {
        let mut child = command
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{command:?} (Debian package perftest): {error}"))?;
        let output = child.stdout.take().ok_or("no output")?;
        let server = Server(child);
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        if !lines.any(|line| line.contains("Waiting for client")) {
            return Err(format!("{command:?} ended").into());
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_columns_of_both_kinds_of_report_are_found() {
        let latency = "\
---
 #bytes #iterations    t_min[usec]    t_max[usec]  t_typical[usec]    t_avg[usec]    t_stdev[usec]   99% percentile[usec]   99.9% percentile[usec]
 64      1000          360.10         900.50       370.25             372.00         11.00           420.75                 800.00
---";
        assert_eq!(read(latency, "t_typical"), Some(370.25));
        assert_eq!(read(latency, "99%"), Some(420.75));
        let bandwidth = "\
 #bytes     #iterations    BW peak[MB/sec]    BW average[MB/sec]   MsgRate[Mpps]
 1048576    100              61.20              60.95              0.000061";
        assert_eq!(read(bandwidth, "average"), Some(60.95));
        assert_eq!(read("Couldn't connect", "average"), None);
    }
}
