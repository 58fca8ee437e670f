//! Chooses the seeds of a simulation.

use std::ops::Range;

/// A long test run (`SSI_TEST_LONG`) multiplies the number of seeds by this.
const LONG_FACTOR: u64 = 100;

/// Parses an environment variable as a number.
pub fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// `count` seeds from `first`, unless `PREFIX_SEED` names one, `PREFIX_SEEDS` sets the count or this is the long run.
/// `SSI_TEST_FIRST_SEED` shifts the range.
pub fn sweep(prefix: &str, first: u64, count: u64) -> SeedSweep {
    if let Some(seed) = number(&format!("{prefix}_SEED")) {
        return SeedSweep { rest: seed..seed + 1, current: None };
    }
    let first = first + number("SSI_TEST_FIRST_SEED").unwrap_or(0);
    let count = if std::env::var_os("SSI_TEST_LONG").is_some() { count * LONG_FACTOR } else { count };
    let range = first..first + number(&format!("{prefix}_SEEDS")).unwrap_or(count);
    println!("seeds {range:?}");
    SeedSweep { rest: range, current: None }
}

/// True if the caller should skip its coverage checks, which are statistical. They hold for the default seeds and for large
/// sweeps, but not for any few seeds.
pub fn skips_coverage(prefix: &str, count: u64) -> bool {
    let choices = [&format!("{prefix}_SEED"), &format!("{prefix}_SEEDS"), "SSI_TEST_FIRST_SEED"];
    count < 2_000 && choices.into_iter().any(|name| number(name).is_some())
}

/// Iterates over seeds, and prints the current one if the test panics, wherever that happens.
pub struct SeedSweep {
    rest: Range<u64>,
    current: Option<u64>,
}

impl Iterator for SeedSweep {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        self.current = self.rest.next();
        self.current
    }
}

impl Drop for SeedSweep {
    fn drop(&mut self) {
        if let Some(seed) = self.current.filter(|_| std::thread::panicking()) {
            // `cargo xtask sim` reads this line.
            println!("\nfailing seed: {seed}");
        }
    }
}
