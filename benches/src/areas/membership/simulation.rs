//! Cuts off 100 of 10,000 simulated nodes at once. It runs the production failure detector in virtual time, with simkit's `scale`
//! simulator, so a seed gives the same results on any machine.

use crate::Error;
use membership::observers::timings::MESSAGES_PER_SECOND_MAX;
use simkit::scale::ScaleScenario;
use ssi_benches::{BenchmarkResult, PerformanceGoal, Unit};

const NODES: u32 = 10_000;
const LOST: usize = 100;
/// The simulated time after the cut.
const LENGTH_MS: u32 = 4_000;
/// The target for all other nodes to learn of the cut, in microseconds of virtual time.
const LIMIT: f64 = 2e6;

/// Simulates one cut and prints its results, if any of their names contains `part`.
pub fn run(part: &str) -> Result<(), Error> {
    let name = |what: &str| format!("membership.simulated_cut.{NODES}.{what}");
    let names = ["transitions", "known", "messages"].map(name);
    if !names.iter().any(|name| name.contains(part)) {
        return Ok(());
    }
    println!(
        "# {NODES} simulated nodes, {LOST} of them cut off at once: transitions, virtual time until all others know, and the most messages \
         that one node sent and received in a second"
    );
    let mut run = ScaleScenario::new("cut", 1, NODES);
    run.cut(LOST);
    run.world.run(LENGTH_MS);
    if run.down() != run.victims || !run.world.faults.is_empty() {
        return Err(format!("not those who were cut off are DOWN: {:?}", run.world.faults).into());
    }
    let worst = run.world.traffic.worst(2);
    let figures = [
        (run.world.decisions.len() as f64, Unit::Count, 1.0),
        (run.spread().as_secs_f64() * 1e6, Unit::Micros, LIMIT),
        (f64::from(worst.most().max(worst.master)), Unit::Count, MESSAGES_PER_SECOND_MAX as f64),
    ];
    for (name, (value, unit, limit)) in names.iter().zip(figures) {
        let figure = BenchmarkResult::alone(name, &[value], unit).ok_or("no value")?;
        super::print(&figure.with_target(PerformanceGoal::Limit(limit)));
    }
    Ok(())
}
