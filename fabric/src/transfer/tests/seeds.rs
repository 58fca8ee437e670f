//! Runs the simulation with many seeds, and with injected bugs that the checker must catch.

use super::simulation::{CoverageCounters, InjectedBugs, Simulation};

fn run(seed: u64, faults: InjectedBugs, coverage: &mut CoverageCounters) -> Result<(), String> {
    let mut world = Simulation::new(seed, faults);
    let outcome = world.run();
    let one = &world.coverage;
    coverage.answered += one.answered;
    coverage.cancelled += one.cancelled;
    coverage.revoked += one.revoked;
    coverage.denied += one.denied;
    coverage.out_of_bounds += one.out_of_bounds;
    coverage.native += one.native;
    coverage.given_up += one.given_up;
    coverage.cut += one.cut;
    coverage.skipped += one.skipped;
    coverage.arrivals += one.arrivals;
    outcome
}

#[test]
fn whatever_breaks_each_transfer_ends_once_and_memory_holds_what_it_must() {
    let mut coverage = CoverageCounters::default();
    for seed in 0..1_200 {
        if let Err(why) = run(seed, InjectedBugs::default(), &mut coverage) {
            panic!("seed {seed}: {why}");
        }
    }
    println!("{coverage:?}");
    let CoverageCounters { answered, cancelled, revoked, denied, out_of_bounds, .. } = coverage;
    let seen = [answered, cancelled, revoked, denied, out_of_bounds];
    assert!(seen.iter().all(|count| *count > 100), "not all came to pass: {coverage:?}");
    let rare = [coverage.native, coverage.given_up, coverage.cut, coverage.skipped, coverage.arrivals];
    assert!(rare.iter().all(|count| *count > 20), "not all came to pass: {coverage:?}");
}

fn dies(faults: InjectedBugs) -> bool {
    (0..400).any(|seed| run(seed, faults, &mut CoverageCounters::default()).is_err())
}

#[test]
fn a_link_that_goes_on_placing_after_a_revocation_is_found() {
    assert!(dies(InjectedBugs { deaf_link: true, ..InjectedBugs::default() }));
}

#[test]
fn frames_that_vanish_without_a_broken_link_are_found() {
    assert!(dies(InjectedBugs { lost_frames: true, ..InjectedBugs::default() }));
}

#[test]
fn a_target_that_is_not_told_of_broken_links_is_found() {
    assert!(dies(InjectedBugs { untold_target: true, ..InjectedBugs::default() }));
}
