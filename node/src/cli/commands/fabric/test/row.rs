//! The lines of `ssi fabric test`: one for each path, and one for each RDMA port or pair that could not be tested.

use crate::path_test::wire::{NodeReport, PairReport, PathReport};
use crate::units::format_bytes;
use serde::Serialize;

const VERBS: &str = "verbs";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    Failed,
    /// Both machines have an RDMA device, but no path uses them.
    Unused,
}

#[derive(Debug, Serialize)]
pub struct Row {
    from: String,
    to: String,
    provider: Option<String>,
    place: Option<String>,
    pub result: Outcome,
    cause: Option<String>,
    round_trip_ns: Option<u64>,
    write_bytes_per_s: Option<u64>,
    read_bytes_per_s: Option<u64>,
    threads: Option<u32>,
    /// The port at which the path ends, and its nominal rate.
    port: Option<String>,
    port_bytes_per_s: Option<u64>,
}

/// The rows for the report of one pair.
pub fn rows(from: &str, to: &str, report: &PairReport) -> Vec<Row> {
    let blank = |result, cause| Row {
        from: from.to_owned(),
        to: to.to_owned(),
        provider: None,
        place: None,
        result,
        cause,
        round_trip_ns: None,
        write_bytes_per_s: None,
        read_bytes_per_s: None,
        threads: None,
        port: None,
        port_bytes_per_s: None,
    };
    let (Some(near), Some(far)) = (&report.from, &report.to) else {
        return vec![blank(Outcome::Failed, Some(report.error.clone()))];
    };
    let of_path = |PathReport { provider, place, measured, cause }: &PathReport| {
        let port = far.port_at(provider, place);
        Row {
            provider: Some(provider.clone()),
            place: Some(place.clone()),
            round_trip_ns: measured.map(|measured| measured.round_trip_ns),
            write_bytes_per_s: measured.map(|measured| measured.write_bytes_per_s),
            read_bytes_per_s: measured.map(|measured| measured.read_bytes_per_s),
            threads: measured.map(|measured| measured.threads.max(1)),
            port: port.and_then(|port| port.name.clone()),
            port_bytes_per_s: port.and_then(|port| port.bytes_per_s),
            ..if measured.is_some() {
                blank(Outcome::Ok, None)
            } else {
                blank(Outcome::Failed, Some(cause.clone()))
            }
        }
    };
    let mut rows: Vec<Row> = report.paths.iter().map(of_path).collect();
    let has_devices = !near.rdma_devices.is_empty() && !far.rdma_devices.is_empty();
    if has_devices && report.paths.iter().all(|path| path.provider != VERBS) {
        let cause = why_unused([(from, near), (to, far)]);
        rows.push(Row { provider: Some(VERBS.into()), ..blank(Outcome::Unused, Some(cause)) });
    }
    rows
}

fn why_unused(ends: [(&str, &NodeReport); 2]) -> String {
    let problems = ends
        .iter()
        .flat_map(|(name, node)| node.rdma_problems.iter().map(move |why| format!("{name}: {why}")));
    let problems = Vec::from_iter(problems).join("; ");
    if problems.is_empty() {
        "the addresses of the two ports are of different families".into()
    } else {
        problems
    }
}

impl Row {
    pub const HEAD: [&str; 11] = [
        "FROM",
        "TO",
        "PROVIDER",
        "RESULT",
        "ROUND TRIP",
        "WRITE/S",
        "READ/S",
        "PORT/S",
        "PORT",
        "PLACE",
        "THREADS",
    ];

    pub fn cells(&self) -> Vec<String> {
        let result = match self.result {
            Outcome::Ok => "ok",
            Outcome::Failed => "FAILED",
            Outcome::Unused => "unused",
        };
        let cells = [
            Some(self.from.clone()),
            Some(self.to.clone()),
            self.provider.clone(),
            Some(result.into()),
            self.round_trip_ns.map(|ns| format!("{:.1}us", ns as f64 / 1e3)),
            self.write_bytes_per_s.map(format_bytes),
            self.read_bytes_per_s.map(format_bytes),
            self.port_bytes_per_s.map(format_bytes),
            self.port.clone(),
            self.place.clone(),
            self.threads.map(|threads| threads.to_string()),
        ];
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".into())).collect()
    }

    /// The line that names the cause, unless the path works.
    pub fn explanation(&self) -> Option<String> {
        let path: String =
            [&self.provider, &self.place].into_iter().flatten().map(|part| format!(" {part}")).collect();
        Some(format!("{} -> {}{path}: {}", self.from, self.to, self.cause.as_ref()?))
    }
}
