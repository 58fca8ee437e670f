//! The queue's scheduler on a simulated cluster: how full it keeps the nodes, and what one pass costs.

use crate::Error;
use crate::areas::print;
use batch::simulation::Simulation;
use ssi_benches::{PerformanceGoal, Unit, alternate};
use std::time::Instant;

const BLOCKS: usize = 5;
const PASSES: u32 = 100;

/// The percentage of cores in use with backfill, against strict order. Each block has another seed.
pub fn utilisation() -> Result<(), Error> {
    let side = |backfill| {
        let mut seed = 0;
        move || {
            seed += 1;
            match Simulation::new(seed, backfill).run(10_000) {
                outcome if outcome.late_starts == 0 => Ok(100.0 * outcome.utilisation),
                outcome => Err(Error::from(format!("{} reservations have slipped", outcome.late_starts))),
            }
        }
    };
    let blocks = alternate(BLOCKS, side(true), side(false))?;
    print("launch.utilisation", &blocks, "strict", Unit::Count, PerformanceGoal::AtLeast(1.15));
    Ok(())
}

pub fn pass() -> Result<(), Error> {
    let side = |waiting| {
        let mut simulation = Simulation::new(1, true);
        simulation.fill(waiting);
        move || {
            let start = Instant::now();
            for _ in 0..PASSES {
                std::hint::black_box(simulation.pass());
            }
            Ok::<_, Error>((start.elapsed() / PASSES).as_secs_f64() * 1e6)
        }
    };
    let blocks = alternate(BLOCKS, side(100_000), side(10_000))?;
    print("launch.pass100000", &blocks, "pass10000", Unit::Micros, PerformanceGoal::AtMost(3.0));
    Ok(())
}
