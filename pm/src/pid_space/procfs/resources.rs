//! Cluster-wide `stat`, `meminfo`, `loadavg`, `cpuinfo` and `uptime`, merged from all nodes.
//!
//! The files are `/proc/.cluster/*`. A view (the node's namespaces) with `--resources cluster` has them mounted over the node's own.

use super::snapshot::read_at;
use rustix::fd::BorrowedFd;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fmt::Write;

/// The files in `/proc/.cluster`; indexes are part of inode numbers. `online` stands for sysfs's `cpu/online`.
pub(crate) const NAMES: [&str; 6] = ["stat", "meminfo", "loadavg", "cpuinfo", "uptime", "online"];

/// Reads a machine-wide file of /proc.
///
/// # Errors
/// ENOENT for a name that is not offered.
pub fn read_machine(procfs: BorrowedFd<'_>, name: &str) -> Result<Vec<u8>, Errno> {
    match name {
        "stat" | "meminfo" | "loadavg" | "cpuinfo" | "uptime" => read_at(procfs, name),
        _ => Err(Errno::NOENT),
    }
}

/// The file of /proc that `name` is made from.
pub(crate) fn source(name: &'static str) -> &'static str {
    if name == "online" { "stat" } else { name }
}

/// The file `name` of the cluster, from its sources on the nodes.
pub(crate) fn merge_file(name: &str, sources: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let texts: Vec<_> = sources.iter().map(|text| String::from_utf8_lossy(text.as_ref())).collect();
    let texts: Vec<&str> = texts.iter().map(|text| &**text).collect();
    let text = match name {
        "stat" => stat(&texts),
        "meminfo" => meminfo(&texts),
        "loadavg" => loadavg(&texts),
        "cpuinfo" => cpuinfo(&texts),
        "uptime" => uptime(&texts),
        _ => format!("0-{}\n", texts.iter().map(|text| cpus(text)).sum::<usize>().max(1) - 1),
    };
    text.into_bytes()
}

/// Lines `cpu0`, `cpu1`, ... of `stat`.
fn cpus(stat: &str) -> usize {
    stat.lines().filter(|line| is_cpu(line)).count()
}

fn is_cpu(line: &str) -> bool {
    line.strip_prefix("cpu").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// Renumbers processors consecutively, takes the earliest boot time, and sums everything else.
fn stat(texts: &[&str]) -> String {
    let mut sums: Vec<(&str, Vec<u64>)> = Vec::new();
    let mut processors = String::new();
    let mut count = 0;
    for line in texts.iter().flat_map(|text| text.lines()) {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        if is_cpu(line) {
            let _ = writeln!(processors, "cpu{count} {rest}");
            count += 1;
            continue;
        }
        let values: Vec<u64> =
            rest.split_ascii_whitespace().map(|value| value.parse().unwrap_or(0)).collect();
        match sums.iter_mut().find(|(known, _)| *known == name) {
            Some((_, sum)) if name == "btime" => sum.iter_mut().zip(values).for_each(|(a, b)| *a = b.min(*a)),
            Some((_, sum)) => {
                sum.resize(sum.len().max(values.len()), 0);
                sum.iter_mut().zip(values).for_each(|(a, b)| *a = a.saturating_add(b));
            }
            None => sums.push((name, values)),
        }
    }
    let mut text = String::new();
    for (name, values) in sums {
        let _ = write!(text, "{name}{}", if name == "cpu" { " " } else { "" });
        values.iter().for_each(|value| {
            let _ = write!(text, " {value}");
        });
        text.push('\n');
        if name == "cpu" {
            text.push_str(&processors);
        }
    }
    text
}

/// Sums the fields, in the first node's order, except the huge page size.
fn meminfo(texts: &[&str]) -> String {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    let number = |rest: &str| rest.split_ascii_whitespace().next().and_then(|n| n.parse::<u64>().ok());
    for (name, rest) in texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(':')) {
        let sum = sums.entry(name).or_default();
        let value = number(rest).unwrap_or(0);
        *sum = if name == "Hugepagesize" { value } else { sum.saturating_add(value) };
    }
    let mut text = String::new();
    for (name, rest) in texts.first().unwrap_or(&"").lines().filter_map(|line| line.split_once(':')) {
        let unit = if rest.ends_with(" kB") { " kB" } else { "" };
        let name = format!("{name}:");
        let _ = writeln!(text, "{name:<15} {:>8}{unit}", sums[name.trim_end_matches(':')]);
    }
    text
}

/// `0.20 0.18 0.12 1/80 11206`: loads and counts are sums, the last pid is the highest.
fn loadavg(texts: &[&str]) -> String {
    let (mut loads, mut running, mut all, mut last) = ([0.0; 3], 0, 0, 0);
    for text in texts {
        let mut words = text.split_ascii_whitespace();
        for load in &mut loads {
            *load += words.next().and_then(|word| word.parse::<f64>().ok()).unwrap_or(0.0);
        }
        let (some, total) = words.next().and_then(|word| word.split_once('/')).unwrap_or_default();
        running += some.parse::<u64>().unwrap_or(0);
        all += total.parse::<u64>().unwrap_or(0);
        last = last.max(words.next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0));
    }
    let [one, five, fifteen] = loads;
    format!("{one:.2} {five:.2} {fifteen:.2} {running}/{all} {last}\n")
}

/// Renumbers processors and sockets consecutively.
fn cpuinfo(texts: &[&str]) -> String {
    let (mut processors, mut sockets) = (0, 0);
    let mut all = String::new();
    for text in texts {
        let first_socket = sockets;
        for line in text.lines() {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            match (name.trim_end(), value.trim().parse::<usize>()) {
                ("processor", Ok(_)) => {
                    let _ = writeln!(all, "{name}: {processors}");
                    processors += 1;
                }
                ("physical id", Ok(id)) => {
                    let socket = first_socket + id;
                    sockets = sockets.max(socket + 1);
                    let _ = writeln!(all, "{name}: {socket}");
                }
                _ => {
                    let _ = writeln!(all, "{line}");
                }
            }
        }
    }
    all
}

/// The cluster is up since its first node booted; idle times are a sum.
fn uptime(texts: &[&str]) -> String {
    let (mut up, mut idle) = (0.0_f64, 0.0);
    for text in texts {
        let mut words = text.split_ascii_whitespace().map(|word| word.parse::<f64>().unwrap_or(0.0));
        up = up.max(words.next().unwrap_or(0.0));
        idle += words.next().unwrap_or(0.0);
    }
    format!("{up:.2} {idle:.2}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &str, texts: &[&str]) -> String {
        let sources: Vec<Vec<u8>> = texts.iter().map(|text| text.as_bytes().to_vec()).collect();
        String::from_utf8(merge_file(name, &sources)).unwrap()
    }

    #[test]
    fn processors_are_numbered_through_and_times_added() {
        let one = "cpu  10 20\ncpu0 4 8\ncpu1 6 12\nintr 7 1 2\nbtime 500\nprocesses 3\n";
        let two = "cpu  1 2\ncpu0 1 2\nintr 1 1 0 5\nbtime 400\nprocesses 4\n";
        let sum = "cpu  11 22\ncpu0 4 8\ncpu1 6 12\ncpu2 1 2\nintr 8 2 2 5\nbtime 400\nprocesses 7\n";
        assert_eq!(of("stat", &[one, two]), sum);
        assert_eq!(of("online", &[one, two]), "0-2\n");
        assert_eq!(
            of("cpuinfo", &["processor\t: 0\nphysical id\t: 0\n\nprocessor\t: 1\nphysical id\t: 1\n"; 2]),
            "processor\t: 0\nphysical id\t: 0\n\nprocessor\t: 1\nphysical id\t: 1\nprocessor\t: 2\nphysical id\t: 2\n\nprocessor\t: 3\nphysical id\t: 3\n"
        );
    }

    #[test]
    fn memory_and_load_are_sums() {
        let node = "MemTotal:       24576000 kB\nHugePages_Total:       1\nHugepagesize:       2048 kB\n";
        let sum = "MemTotal:       49152000 kB\nHugePages_Total:        2\nHugepagesize:       2048 kB\n";
        assert_eq!(of("meminfo", &[node, node]), sum);
        assert_eq!(
            of("loadavg", &["0.50 1.00 2.00 1/80 900\n", "0.25 0 0 2/20 32900\n"]),
            "0.75 1.00 2.00 3/100 32900\n"
        );
        assert_eq!(of("uptime", &["100.00 150.50\n", "300.25 1.00\n"]), "300.25 151.50\n");
    }

    #[test]
    fn nonsense_of_a_peer_is_survived() {
        for name in NAMES {
            for text in ["", "x", "cpu", "cpu0", "MemTotal:", ": :\n:", "1/2 /", "processor: x"] {
                let _ = of(name, &[text, text]);
            }
            let _ = of(name, &[]);
        }
    }

    #[test]
    fn what_the_machine_says_alone_is_what_it_says() {
        let procfs = std::fs::File::open("/proc").unwrap();
        let read = |name| read_machine(rustix::fd::AsFd::as_fd(&procfs), name).unwrap();
        let cpuinfo = read("cpuinfo");
        assert_eq!(merge_file("cpuinfo", std::slice::from_ref(&cpuinfo)), cpuinfo);
        let stat = read("stat");
        assert_eq!(
            String::from_utf8(merge_file("stat", std::slice::from_ref(&stat))),
            String::from_utf8(stat)
        );
        assert_eq!(read_machine(rustix::fd::AsFd::as_fd(&procfs), "kcore"), Err(Errno::NOENT));
    }
}
