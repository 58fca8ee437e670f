//! Time in tests. The default run shares the machine with other tests, so it must pass when any process is starved for a while.
//! The long run (`--long`) has the machine to itself, and checks the documented latencies exactly.

use std::time::{Duration, Instant};

/// Flags of a cluster whose test is about detecting a failure within a second.
pub const QUICK_DETECTION: &str = "--failure-timeout=600ms";

/// Timeout flags with which a node that is starved of CPU time keeps its lease and is not declared DOWN.
const TOLERANT: [&str; 2] = ["--lease=2s", "--failure-timeout=3s"];
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// True in `cargo xtask test --long`.
pub fn is_long() -> bool {
    std::env::var_os("SSI_TEST_LONG").is_some()
}

/// `quick` in the default run, `long` in the long one.
pub fn scaled<T>(quick: T, long: T) -> T {
    if is_long() { long } else { quick }
}

/// The limit for a promised latency: exact in the long run, and with room for a slow or busy machine otherwise.
pub fn time_limit(promised: Duration) -> Duration {
    promised * scaled(10, 1)
}

/// How long a wait with this limit lasts before it counts as hung.
pub(crate) fn deadline(limit: Duration) -> Duration {
    limit * scaled(3, 1)
}

/// How long a command may run before it counts as hung. This is no promised latency: the long run's commands do far more work.
pub(crate) fn command_timeout() -> Duration {
    Duration::from_secs(scaled(180, 600))
}

/// Tells the test runner of a wait that has used over a third of its limit. The long run's limits are exact, so it may
/// come near them.
pub(crate) fn report_if_near(limit: Duration, waited: Duration, what: &str) {
    if waited > limit / 3 && !is_long() {
        println!(
            "near its limit: {:.1} of {:.1} s for {what:.100}",
            waited.as_secs_f32(),
            limit.as_secs_f32()
        );
    }
}

/// The lease of a cluster whose test sets no timeout.
pub fn lease() -> Duration {
    Duration::from_millis(scaled(2_000, 400))
}

/// The timeout flags to add to a test's own `flags`.
pub(crate) fn timeout_flags(flags: &[&str]) -> &'static [&'static str] {
    let sets_timeout = |flag: &&str| flag.starts_with("--failure-timeout") || flag.starts_with("--lease");
    if is_long() || flags.iter().any(sets_timeout) { &[] } else { &TOLERANT }
}

/// Sleeps, for a fault or a timer that must last this long. To wait for a result, use [`wait_until`].
pub fn sleep_for(length: Duration) {
    let end = Instant::now() + length;
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        let _ = rustix::thread::nanosleep(&left.try_into().expect("a short time"));
    }
}

/// Polls until the condition holds, less and less often, since most checks start processes.
///
/// # Panics
/// If a check that began after the deadline fails. That is `limit` in the long run, and three times as much otherwise.
#[track_caller]
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let (start, limit) = (Instant::now(), deadline(limit));
    loop {
        let waited = start.elapsed();
        if condition() {
            return report_if_near(limit, waited, what);
        }
        assert!(waited < limit, "not within {limit:?}: {what}");
        sleep_for((start.elapsed() / 4).clamp(PAUSE_MIN, scaled(PAUSE_MAX, PAUSE_MIN)));
    }
}
