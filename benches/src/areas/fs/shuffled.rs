//! A training job's first reads of its files in a random order, while another node keeps the leader committing.

use super::client::run_workers;
use super::site::{compare, restart_with_library, status};
use super::{clients, rounds, tcp_cluster};
use crate::Error;
use crate::areas::print_alone;
use ssi_benches::{PerformanceGoal, Unit};
use ssi_tests::wait_until;
use std::time::Duration;

const FILES: u64 = 500;
const FILE_BYTES: u64 = 110 << 10;
/// The creator runs for this many times as long as the reads have taken alone.
const CREATOR_FACTOR: f64 = 4.0;

pub fn run() -> Result<(), Error> {
    let (cluster, rounds) = (tcp_cluster(3, "authenticated")?, rounds()?);
    let [writer, reader] = &clients(&cluster);
    writer.shell(&format!("mkdir new $(seq 0 {})", 2 * rounds))?;
    for set in 0..2 * rounds {
        run_workers(&[(writer, format!("create {set}/ {FILES} {FILE_BYTES}"))])?;
    }
    wait_until("the sizes are recorded", Duration::from_secs(120), || status(&cluster)["unconfirmed"] == 0);
    restart_with_library(&cluster, include_str!("slow_syncs.c"))?;
    reader.shell("ls")?;
    let requests = || {
        let stats: serde_json::Value = serde_json::from_str(&cluster.ok(1, "ssi fs stats --json")).ok()?;
        stats["leader"]["requests"].as_f64()
    };
    let (mut times, mut asked) = ([Vec::<f64>::new(), Vec::new()], Vec::new());
    for set in 0..2 * rounds {
        let millis = (times[0].last().unwrap_or(&0.0) * FILES as f64 * CREATOR_FACTOR / 1e3) as u64;
        let tasks = [
            (reader, format!("shuffled {set}/ {FILES} {FILE_BYTES}")),
            (writer, format!("create-synced new/{set}- {millis}")),
        ];
        let (before, ends) = (requests(), run_workers(&tasks[..=set % 2])?.concat());
        times[set % 2].push((ends[1] - ends[0]) * 1e6 / FILES as f64);
        asked.extend(
            requests().zip(before).filter(|_| set % 2 == 0).map(|(now, then)| (now - then) / FILES as f64),
        );
    }
    let [alone, beside] = times;
    compare(
        "fs.shuffled.beside_creator",
        beside,
        ("alone", alone),
        Unit::Micros,
        PerformanceGoal::AtMost(1.3),
    );
    print_alone("fs.shuffled.requests_per_file", &asked, Unit::Count, PerformanceGoal::None);
    Ok(())
}
