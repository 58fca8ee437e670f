//! Tests of caller and callee together: a seeded simulation with a checker, injected bugs that it must catch, scripted cases, and
//! fuzzing.

mod checker;
mod fuzz;
mod network;
mod pair;
mod scenario;
mod scripted;
mod simulation;

use scenario::{CoverageCounters, InjectedBug};
use simulation::Simulation;

/// Seeds of the default run; `SSI_TEST_LONG` selects more.
const SEEDS: u64 = 2_000;
const SEEDS_LONG: u64 = 40_000;

fn seeds() -> u64 {
    if std::env::var_os("SSI_TEST_LONG").is_some() { SEEDS_LONG } else { SEEDS }
}

fn run(seed: u64, bug: InjectedBug) -> Result<CoverageCounters, String> {
    Simulation::new(seed, bug).run().map_err(|complaint| format!("seed {seed}: {complaint}"))
}

#[test]
fn every_call_is_carried_out_and_answered_once_whatever_happens_to_links() {
    let mut seen = CoverageCounters::default();
    for seed in 0..seeds() {
        seen += run(seed, InjectedBug::None).unwrap();
    }
    println!("{seen:?}");
    assert!(seen.is_sufficient(seeds()), "the world is too quiet to prove anything: {seen:?}");
}

/// Asserts that the checker catches this injected bug within a few seeds, with the expected message.
fn is_caught(bug: InjectedBug, complaint: &str) {
    let caught: Vec<String> = (0..200).filter_map(|seed| run(seed, bug).err()).collect();
    assert!(caught.len() >= 3, "{bug:?} was noticed {} times only", caught.len());
    assert!(caught.iter().any(|found| found.contains(complaint)), "{bug:?}: {:?}", caught[0]);
}

#[test]
fn canary_a_frame_that_is_lost_without_its_link_is_caught() {
    is_caught(InjectedBug::FrameLost, "did not complete");
}

#[test]
fn canary_a_caller_that_does_not_learn_of_lost_links_is_caught() {
    is_caught(InjectedBug::DeafCaller, "did not complete");
}

#[test]
fn canary_a_callee_that_does_not_learn_of_lost_links_is_caught() {
    is_caught(InjectedBug::DeafCallee, "did not complete");
}

#[test]
fn canary_a_repeated_request_that_is_started_again_is_caught() {
    is_caught(InjectedBug::StartedAgain, "was started twice");
}

#[test]
fn canary_a_reply_to_the_wrong_call_is_caught() {
    is_caught(InjectedBug::WrongReply, "has the reply of another");
}

#[test]
fn canary_a_service_that_never_ends_is_caught() {
    is_caught(InjectedBug::NeverServed, "in service");
}
