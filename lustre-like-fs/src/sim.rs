//! The production clients, object servers and metadata server on one thread, in virtual time, over a simulated network and
//! simulated disks. The Raft log, which has its own simulation, is one shared store here, with elections.
//!
//! `faults` runs clients without a cache under all kinds of fault, and `mounts` runs mounts with their caches.
//! `copies` has no budget of faults, and judges each removal of data.
//!
//! tokio and the hash maps take their randomness from the operating system. So each run is a process of its own, in which
//! getrandom(3) is replaced, and a seed gives the same trace every time.
//!
//! `FS_SEEDS` is the number of seeds to sweep, and `FS_SEED` one to replay with its log.

mod appends;
mod copies;
mod destruction;
mod disk;
mod exploration;
mod faults;
mod metadata;
mod mounts;
mod network;
mod workload;
mod world;

pub use disk::{Disk, DiskQueue};
pub use network::Link;

use rustix::process::{Resource, Rlimit, setrlimit};
use std::cell::Cell;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// In a run's own process: its seed, and the index of its canary if it has one.
const RUN: &str = "FS_SIM_RUN";
/// A run that takes more processor time than this is killed.
const RUN_CPU_S: u64 = 120;
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

/// A deliberately injected bug, to prove that the checks can fail.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CanaryBug {
    /// fsync succeeds although the servers have lost a write.
    IgnoresLostWrites,
    /// A rebuild begins by destroying the stale copy.
    EmptiesTarget,
    /// A copy serves whatever its version.
    IgnoresRollback,
    /// A change is acknowledged before the other copies have it.
    AcknowledgesEarly,
    /// An object is recorded as durable when only one copy has it.
    TrustsOneCopy,
    /// A stale copy serves again although its file has been written since.
    ReinstatesChanged,
    /// The sync of an overwrite leaves out the data.
    SyncsOnlyStamp,
    /// A client whose table of unsynced writes is full forgets the oldest.
    ForgetsOldWrites,
    /// The counters of the store index follow only the files that come and go.
    IndexMissesMoves,
    /// A store goes on under its old placements after a snapshot.
    IgnoresFence,
    /// A reader of a snapshot does not check that the present file has kept its data meanwhile.
    TrustsFirstSources,
    /// A job overwrites a chunk without keeping it for a recovery.
    KeepsNoOldData,
    /// Another writer leaves a job's undo record in force.
    OverlooksOtherWriter,
    /// A recovery does not wait for the job's processes.
    RecoversBesideOldRun,
    /// The old data of a job outlasts its anchor.
    LeaksOldData,
    /// A keeper outlasts its last chunk.
    LeaksKeepers,
    /// A new daemon's cache drops the writes that the last one had buffered.
    DropsInheritedWrites,
    /// The leader takes a cache lock back without telling its holder.
    SkipsCallback,
    /// The leader takes a log entry for applied although it has named the wrong predecessor.
    TrustsGuessedIndex,
    /// A client reports the locks of a recall as released, and goes on using them.
    KeepsRecalledLocks,
    /// A page of rebuilds makes its targets current without copying to them.
    ListsUncopiedPage,
    /// The writes of an append do not name its sender.
    OmitsAppender,
    /// A store destroys a copy without asking the present leader, and takes changes that are meant for an earlier
    /// life.
    ObeysLateOrder,
    /// A copy is given up as soon as another is in service, whatever that has.
    GivesUpUncompared,
    /// A stale copy never serves again if its file has been open for writing.
    DistrustsTouchedCopy,
    /// A copy that has returned first counts as the newer one.
    OverwritesNewerCopy,
    /// A scrub clears the record of damage although it has not reached all copies.
    ForgetsDamage,
    /// A client takes unsynced data that a power cut has cost for damage.
    TrustsRecordedSize,
    /// A store reports a copy as removed before that is durable.
    LeavesRemovalUnsynced,
    /// The leader takes a store's answer about a copy that is gone for one about its successor.
    TrustsEarlierLife,
    /// A copy that a rebuild has begun on an empty disk counts as one that has lost its stamp.
    SuspectsHalfBuiltCopy,
    /// A recovery takes the names that an earlier one is putting back for conflicts.
    TrustsOutdatedRecords,
    /// A revocation does not wait for the write-backs that an old kernel has queued.
    LeavesQueuedWriteBacks,
    /// The pages keep the bytes of a write that has failed.
    KeepsRefusedPages,
    /// A file's move waits for the page of the write that has asked for it.
    WaitsForLockedPage,
    /// The write-back of a page counts as late while the write that has filled it waits for its lock.
    OverlooksWaitingWrite,
    /// A page that is dropped while its write is under way is filled again without that write.
    FillsWithOldData,
    /// A snapshot does not wait for the pages that a revocation is writing back.
    ForgetsRevokedPages,
    /// On full stores, a snapshot's old data is kept only at the write-back.
    KeepsOldDataLate,
    /// A quota refuses the write-back of a mapping.
    RefusesWriteBack,
    /// The kernel keeps a name that another node has changed.
    KeepsChangedNames,
    /// The holder of an exclusive lock places its appends itself, although another node has the file open for writing.
    AppendsBesideOtherWriter,
    /// A keeper's write that was never recorded makes its copy the newer one.
    ProtectsUnrecordedWrite,
    /// A keeper's copy passes for complete although it lacks a recorded write.
    GivesUpRecordedWrite,
    /// The leader records a chunk whose write it has given up.
    RecordsGivenUpWrite,
}

const CANARIES: [CanaryBug; 45] = [
    CanaryBug::IgnoresLostWrites,
    CanaryBug::EmptiesTarget,
    CanaryBug::IgnoresRollback,
    CanaryBug::AcknowledgesEarly,
    CanaryBug::TrustsOneCopy,
    CanaryBug::ReinstatesChanged,
    CanaryBug::SyncsOnlyStamp,
    CanaryBug::ForgetsOldWrites,
    CanaryBug::IndexMissesMoves,
    CanaryBug::IgnoresFence,
    CanaryBug::TrustsFirstSources,
    CanaryBug::KeepsNoOldData,
    CanaryBug::OverlooksOtherWriter,
    CanaryBug::RecoversBesideOldRun,
    CanaryBug::LeaksOldData,
    CanaryBug::LeaksKeepers,
    CanaryBug::DropsInheritedWrites,
    CanaryBug::SkipsCallback,
    CanaryBug::TrustsGuessedIndex,
    CanaryBug::KeepsRecalledLocks,
    CanaryBug::ListsUncopiedPage,
    CanaryBug::OmitsAppender,
    CanaryBug::ObeysLateOrder,
    CanaryBug::GivesUpUncompared,
    CanaryBug::DistrustsTouchedCopy,
    CanaryBug::OverwritesNewerCopy,
    CanaryBug::ForgetsDamage,
    CanaryBug::TrustsRecordedSize,
    CanaryBug::LeavesRemovalUnsynced,
    CanaryBug::TrustsEarlierLife,
    CanaryBug::TrustsOutdatedRecords,
    CanaryBug::SuspectsHalfBuiltCopy,
    CanaryBug::LeavesQueuedWriteBacks,
    CanaryBug::KeepsRefusedPages,
    CanaryBug::WaitsForLockedPage,
    CanaryBug::OverlooksWaitingWrite,
    CanaryBug::FillsWithOldData,
    CanaryBug::ForgetsRevokedPages,
    CanaryBug::KeepsOldDataLate,
    CanaryBug::RefusesWriteBack,
    CanaryBug::KeepsChangedNames,
    CanaryBug::AppendsBesideOtherWriter,
    CanaryBug::ProtectsUnrecordedWrite,
    CanaryBug::GivesUpRecordedWrite,
    CanaryBug::RecordsGivenUpWrite,
];

thread_local! {
    static CANARY: Cell<Option<CanaryBug>> = const { Cell::new(None) };
    static HAS_SMALLEST_TABLE: Cell<bool> = const { Cell::new(false) };
    static START: Cell<Option<Instant>> = const { Cell::new(None) };
}

pub fn has(canary: CanaryBug) -> bool {
    CANARY.get() == Some(canary)
}

/// Whether the clients of this run have room for only one object with unsynced writes, and the leader for few locks.
pub fn has_smallest_table() -> bool {
    HAS_SMALLEST_TABLE.get()
}

/// Virtual time since 1970, inside a run.
pub fn now() -> Option<Duration> {
    START.get().map(|start| EPOCH + start.elapsed())
}

/// Inside a run, the work takes virtual time on the run's thread, because another thread would end at any moment.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if now().is_none() {
        return tokio::task::spawn_blocking(work);
    }
    tokio::spawn(async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let result = work();
        mounts::await_notifications().await;
        result
    })
}

/// The standard library links to this weakly, so that it can be replaced.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    let Some((seed, _)) = run_of_this_process() else {
        // SAFETY: the caller's arguments are passed on as they are.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };
    let mut random = base::Prng::new(seed);
    // SAFETY: the caller provides `length` writable bytes.
    (0..length).for_each(|at| unsafe { buffer.add(at).write(random.next_u64() as u8) });
    length as isize
}

fn run_of_this_process() -> Option<(u64, Option<CanaryBug>)> {
    let text = std::env::var(RUN).ok()?;
    let (seed, canary) = text.split_once(' ')?;
    Some((seed.parse().ok()?, canary.parse().ok().map(|index: usize| CANARIES[index])))
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

/// The hash of the trace, or the output of a run that has failed.
type Outcome = Result<String, String>;
type Scenario = fn(u64, Option<CanaryBug>) -> Outcome;

fn run(seed: u64, canary: Option<CanaryBug>) -> Outcome {
    run_in_child("sim::a_seed_gives_the_same_trace_twice", seed, canary)
}

fn run_mounts(seed: u64, canary: Option<CanaryBug>) -> Outcome {
    run_in_child("sim::a_seed_gives_the_mounts_the_same_trace_twice", seed, canary)
}

fn run_copies(seed: u64, canary: Option<CanaryBug>) -> Outcome {
    run_in_child("sim::a_seed_gives_the_copies_the_same_trace_twice", seed, canary)
}

fn run_in_child(entry: &str, seed: u64, canary: Option<CanaryBug>) -> Outcome {
    let canary = CANARIES
        .iter()
        .position(|known| Some(*known) == canary)
        .map_or("-".into(), |index| index.to_string());
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", entry, "--nocapture"]).env(RUN, format!("{seed} {canary}"));
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let trace = text.lines().find_map(|line| line.split_once("trace ")).map(|(_, hash)| hash.to_owned());
    trace.filter(|_| output.status.success()).ok_or_else(|| format!("{text}{}", output.status))
}

fn start_log() {
    let time: fn(&mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result =
        |writer| write!(writer, "{:8.3}", (now().unwrap_or(EPOCH) - EPOCH).as_secs_f64());
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "debug".into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(time)
        .with_ansi(false)
        .with_target(false)
        .init();
}

fn run_here(seed: u64, canary: Option<CanaryBug>, scenario: impl Future<Output = u64>) {
    // A panic in any task ends the run.
    std::panic::set_hook(Box::new(|panic| {
        println!("at {:?}: {panic}", now().unwrap_or(EPOCH) - EPOCH);
        std::process::exit(1)
    }));
    // Virtual time stands still while a task spins, so no timeout of the run would notice.
    setrlimit(Resource::Cpu, Rlimit { current: Some(RUN_CPU_S), maximum: Some(RUN_CPU_S) }).unwrap();
    if number("FS_SEED").is_some() {
        // Start logging on another thread: its hash maps would consume this thread's seeded random keys, and so change the run.
        std::thread::spawn(start_log).join().unwrap();
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .on_thread_park(mounts::deliver_replies)
        .build()
        .unwrap();
    let trace = runtime.block_on(async {
        CANARY.set(canary);
        HAS_SMALLEST_TABLE.set([3, 5, 6].contains(&(seed % 8)));
        START.set(Some(Instant::now()));
        scenario.await
    });
    println!("trace {trace:016x}");
    std::process::exit(0)
}

/// Also the entry point of the processes of [`run`].
#[test]
fn a_seed_gives_the_same_trace_twice() {
    if let Some((seed, canary)) = run_of_this_process() {
        run_here(seed, canary, faults::run(seed));
    }
    assert_deterministic(run);
}

/// Also the entry point of the processes of [`run_mounts`].
#[test]
fn a_seed_gives_the_mounts_the_same_trace_twice() {
    if let Some((seed, canary)) = run_of_this_process() {
        // Only a task that becomes ready while the runtime parks keeps the clock from advancing.
        run_here(seed, canary, async { tokio::spawn(mounts::run(seed)).await.unwrap() });
    }
    assert_deterministic(run_mounts);
}

/// Also the entry point of the processes of [`run_copies`].
#[test]
fn a_seed_gives_the_copies_the_same_trace_twice() {
    if let Some((seed, canary)) = run_of_this_process() {
        run_here(seed, canary, copies::run(seed));
    }
    assert_deterministic(run_copies);
}

#[test]
fn an_append_that_is_held_up_harms_no_other() {
    if let Some((seed, canary)) = run_of_this_process() {
        run_here(seed, canary, appends::run(seed));
    }
    // With this seed each node has one disk.
    let run = |canary| run_in_child("sim::an_append_that_is_held_up_harms_no_other", 16, canary);
    run(None).unwrap_or_else(|output| panic!("{output}"));
    assert!(run(Some(CanaryBug::OmitsAppender)).is_err_and(|output| output.contains("wrong data")));
}

#[test]
fn a_write_under_way_does_not_bring_a_destroyed_object_back() {
    if let Some((seed, canary)) = run_of_this_process() {
        run_here(seed, canary, destruction::run(seed));
    }
    run_in_child("sim::a_write_under_way_does_not_bring_a_destroyed_object_back", 16, None)
        .unwrap_or_else(|output| panic!("{output}"));
}

#[test]
fn an_idle_node_gives_up_its_write_locks() {
    if let Some((seed, canary)) = run_of_this_process() {
        run_here(seed, canary, async { tokio::spawn(mounts::run_idle_writer(seed)).await.unwrap() });
    }
    run_in_child("sim::an_idle_node_gives_up_its_write_locks", 16, None)
        .unwrap_or_else(|output| panic!("{output}"));
}

fn assert_deterministic(run: Scenario) {
    let trace = |seed| run(seed, None).unwrap_or_else(|output| panic!("{output}\nfailing seed: {seed}"));
    let traces = [1, 1, 2].map(trace);
    assert!(traces[0] == traces[1] && traces[1] != traces[2], "{traces:?}");
    if std::env::var_os("SSI_TEST_LONG").is_some() {
        assert_eq!(trace(2), traces[2]);
    }
}

#[test]
fn what_fsync_confirmed_is_read_back_and_all_heals() {
    sweep(run, 2);
}

#[test]
fn mounts_see_each_others_writes_through_their_caches() {
    sweep(run_mounts, 6);
}

#[test]
fn no_step_destroys_the_last_copy_of_a_block() {
    sweep(run_copies, 40);
}

fn sweep(run: Scenario, count: u64) {
    let is_long = std::env::var_os("SSI_TEST_LONG").is_some();
    let (first, count) = (
        number("SSI_TEST_FIRST_SEED").unwrap_or(0),
        number("FS_SEEDS").unwrap_or(if is_long { 200 } else { count }),
    );
    let seeds = number("FS_SEED").map_or(first..first + count, |seed| seed..seed + 1);
    let (next, failures) = (AtomicU64::new(seeds.start), parking_lot::Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while failures.lock().is_empty()
                    && let seed = next.fetch_add(1, Relaxed)
                    && seed < seeds.end
                {
                    run(seed, None)
                        .unwrap_or_else(|output| (failures.lock().push((seed, output)), String::new()).1);
                }
            });
        }
    });
    if let Some((seed, output)) = failures.into_inner().into_iter().min() {
        panic!("{output}\nfailing seed: {seed}");
    }
}

fn assert_caught(canary: CanaryBug, symptom: &str) {
    let is_caught = |seed| run(seed, Some(canary)).is_err_and(|output| output.contains(symptom));
    assert!((0..100).any(is_caught), "{canary:?} goes unnoticed");
}

#[test]
#[ignore = "long"]
fn an_fsync_that_hides_a_lost_write_is_caught() {
    assert_caught(CanaryBug::IgnoresLostWrites, "wrong data");
}

#[test]
#[ignore = "long"]
fn a_client_that_forgets_its_oldest_unsynced_write_is_caught() {
    let is_caught = |seed| {
        run(seed, Some(CanaryBug::ForgetsOldWrites)).is_err_and(|output| output.contains("a write was lost"))
    };
    assert!((3..100).step_by(8).any(is_caught));
}

#[test]
#[ignore = "long"]
fn a_page_that_lists_copies_which_it_has_not_made_is_caught() {
    assert_caught(CanaryBug::ListsUncopiedPage, "damaged");
}

#[test]
#[ignore = "long"]
fn a_rebuild_that_destroys_the_good_copy_is_caught() {
    assert_caught(CanaryBug::EmptiesTarget, "damaged");
}

#[test]
#[ignore = "long"]
fn an_old_disk_that_serves_is_caught() {
    assert_caught(CanaryBug::IgnoresRollback, "wrong data");
}

#[test]
#[ignore = "long"]
fn acknowledging_before_the_second_copy_is_caught() {
    assert_caught(CanaryBug::AcknowledgesEarly, "wrong data");
}

#[test]
#[ignore = "long"]
fn reinstating_a_copy_that_has_missed_a_write_is_caught() {
    let is_caught = |seed| {
        run(seed, Some(CanaryBug::ReinstatesChanged)).is_err_and(|output| output.contains("wrong data"))
    };
    assert!((2..1_600).step_by(16).any(is_caught));
}

#[test]
#[ignore = "long"]
fn requiring_an_object_that_only_one_copy_has_is_caught() {
    let is_caught = |seed| {
        run(seed, Some(CanaryBug::TrustsOneCopy)).is_err_and(|output| output.contains("first write fails"))
    };
    assert!((4..1_600).step_by(16).any(is_caught));
}

#[test]
#[ignore = "long"]
fn an_overwrite_that_is_not_synced_is_caught() {
    assert_caught(CanaryBug::SyncsOnlyStamp, "wrong data");
}

#[test]
#[ignore = "long"]
fn an_index_that_misses_a_change_is_caught() {
    assert_caught(CanaryBug::IndexMissesMoves, "differs from a recount");
}

#[test]
#[ignore = "long"]
fn a_store_that_overwrites_what_a_snapshot_needs_is_caught() {
    assert_caught(CanaryBug::IgnoresFence, "changes: unit");
}

#[test]
#[ignore = "long"]
fn a_reader_of_a_snapshot_that_misses_an_overwrite_is_caught() {
    assert_caught(CanaryBug::TrustsFirstSources, "changes: unit");
}

#[test]
#[ignore = "long"]
fn old_data_that_outlasts_its_snapshots_is_caught() {
    assert_caught(CanaryBug::LeaksKeepers, "space leaks");
}

#[test]
#[ignore = "long"]
fn a_pipelined_commit_that_was_dropped_is_caught() {
    assert_caught(CanaryBug::TrustsGuessedIndex, "differs from a recount");
}

fn assert_mounts_catch(canary: CanaryBug) {
    let is_caught = |seed| run_mounts(seed, Some(canary)).is_err_and(|output| output.contains("stale data"));
    assert!((0..300).any(is_caught), "{canary:?} goes unnoticed");
}

#[test]
#[ignore = "long"]
fn a_cache_that_drops_the_last_daemons_writes_is_caught() {
    assert_mounts_catch(CanaryBug::DropsInheritedWrites);
}

#[test]
#[ignore = "long"]
fn a_cache_that_keeps_the_locks_of_a_recall_is_caught() {
    assert_mounts_catch(CanaryBug::KeepsRecalledLocks);
}

#[test]
fn a_leader_that_revokes_without_a_callback_is_caught() {
    assert_mounts_catch(CanaryBug::SkipsCallback);
}

#[test]
#[ignore = "long"]
fn a_kernel_that_keeps_a_changed_name_is_caught() {
    assert_mounts_catch(CanaryBug::KeepsChangedNames);
}

fn assert_oracle_catches(canary: CanaryBug, symptom: &str) {
    let is_caught = |seed| run_copies(seed, Some(canary)).is_err_and(|output| output.contains(symptom));
    assert!((0..5_000).any(is_caught), "{canary:?} goes unnoticed");
}

#[test]
#[ignore = "long"]
fn a_store_that_obeys_a_late_order_is_caught() {
    assert_oracle_catches(CanaryBug::ObeysLateOrder, "is removed");
}

#[test]
#[ignore = "long"]
fn giving_up_a_copy_without_a_comparison_is_caught() {
    assert_oracle_catches(CanaryBug::GivesUpUncompared, "the last intact copy");
}

#[test]
#[ignore = "long"]
fn an_intact_copy_that_does_not_serve_again_is_caught() {
    assert_oracle_catches(CanaryBug::DistrustsTouchedCopy, "is not served");
}

/// See [`mounts::mappings`].
mod mappings {
    use super::*;

    pub fn run(seed: u64, canary: Option<CanaryBug>) -> Outcome {
        run_in_child("sim::mappings::a_seed_gives_the_same_trace_twice", seed, canary)
    }

    /// Also the entry point of the processes of [`run`].
    #[test]
    fn a_seed_gives_the_same_trace_twice() {
        if let Some((seed, canary)) = run_of_this_process() {
            run_here(seed, canary, async { tokio::spawn(mounts::mappings::run(seed)).await.unwrap() });
        }
        assert_deterministic(run);
    }

    #[test]
    fn no_store_is_lost_or_stale_without_an_error() {
        sweep(run, 6);
    }

    #[test]
    #[ignore = "long"]
    fn the_faults_of_earlier_releases_are_caught() {
        for (canary, symptom) in [
            (CanaryBug::LeavesQueuedWriteBacks, "a store is lost"),
            (CanaryBug::KeepsRefusedPages, "refused data"),
            (CanaryBug::RefusesWriteBack, "a store is lost"),
        ] {
            let is_caught = |seed| run(seed, Some(canary)).is_err_and(|output| output.contains(symptom));
            assert!((0..500).any(is_caught), "{canary:?} goes unnoticed");
        }
    }
}

/// A job whose changes are undone; see [`mounts::jobs`].
mod undo {
    use super::*;

    fn run(seed: u64, canary: Option<CanaryBug>) -> Outcome {
        run_in_child("sim::undo::a_seed_gives_the_same_trace_twice", seed, canary)
    }

    /// Also the entry point of the processes of [`run`].
    #[test]
    fn a_seed_gives_the_same_trace_twice() {
        if let Some((seed, canary)) = run_of_this_process() {
            run_here(seed, canary, async { tokio::spawn(mounts::jobs::run(seed)).await.unwrap() });
        }
        assert_deterministic(run);
    }

    #[test]
    fn a_recovery_undoes_all_changes_of_its_job_and_no_others() {
        sweep(run, 4);
    }

    #[test]
    fn the_claim_of_a_killed_recovery_is_granted_after_its_successor_has_started() {
        run(812_585_907, None).unwrap_or_else(|output| panic!("{output}"));
    }

    #[test]
    fn the_names_that_an_earlier_recovery_is_putting_back_are_no_conflicts() {
        run(272, None).unwrap_or_else(|output| panic!("{output}"));
    }

    #[test]
    #[ignore = "long"]
    fn a_breach_of_each_invariant_is_caught() {
        for (canary, symptom) in [
            (CanaryBug::KeepsNoOldData, "not as at the save"),
            (CanaryBug::OverlooksOtherWriter, "another writer's work is lost"),
            (CanaryBug::RecoversBesideOldRun, "the old run writes"),
            (CanaryBug::LeaksOldData, "outlives its anchor"),
            (CanaryBug::TrustsOutdatedRecords, "a refusal without another writer"),
        ] {
            let is_caught = |seed| run(seed, Some(canary)).is_err_and(|output| output.contains(symptom));
            assert!((0..300).any(is_caught), "{canary:?} goes unnoticed");
        }
    }
}

/// Each runs once as it is and once with its canary. Those of `copies` run under its oracle.
mod stories {
    use super::copies::keepers::{Purpose::*, Story::*, run as run_kept};
    use super::copies::stories::{Sequel, Story::*, run};
    use super::mounts::interrupted_append::{Appender, run as run_appends};
    use super::mounts::mappings::stories::{Story::*, run as run_mapped};
    use super::{CanaryBug::*, run_here, run_in_child, run_of_this_process};

    macro_rules! stories {
        ($run:ident; $($name:ident: $story:expr, $canary:expr;)*) => {$(
            #[test]
            fn $name() {
                if let Some((seed, canary)) = run_of_this_process() {
                    run_here(seed, canary, $run($story));
                }
                let run = |canary| run_in_child(concat!("sim::stories::", stringify!($name)), 1, canary);
                run(None).unwrap_or_else(|output| panic!("{output}"));
                assert!(run(Some($canary)).is_err(), "{:?} goes unnoticed", $canary);
            }
        )*};
    }

    stories! {
        run_mapped;
        a_file_moves_while_its_write_keeps_a_page_locked: PartialWriteOnFullStore, WaitsForLockedPage;
        a_page_is_written_back_while_its_write_is_under_way: StoreBehindWaitingWrite, OverlooksWaitingWrite;
        a_page_is_filled_again_while_its_write_is_under_way: RefillBehindWaitingWrite, FillsWithOldData;
        a_write_arrives_while_its_page_is_filled_again: RefillAroundWrite, FillsWithOldData;
        a_page_is_filled_again_while_a_snapshot_holds_its_write_up: RefillBehindUnadmittedWrite, FillsWithOldData;
        a_snapshot_waits_for_the_pages_of_a_revocation: SnapshotDuringRevocation, ForgetsRevokedPages;
        a_page_fault_is_refused_if_the_old_data_does_not_fit: OverwriteOnFullStores, KeepsOldDataLate;
    }

    stories! {
        run_appends;
        an_append_beside_a_mapping_leaves_an_interrupted_one_its_place: Appender::Direct, AppendsBesideOtherWriter;
        so_does_one_that_keeps_a_page_locked: Appender::Paged, AppendsBesideOtherWriter;
    }

    stories! {
        run_kept;
        an_interrupted_write_of_a_keeper_causes_no_conflict: (CutDuringWrite, Snapshot), ProtectsUnrecordedWrite;
        neither_does_that_of_a_jobs_keeper: (CutDuringWrite, Job), ProtectsUnrecordedWrite;
        nor_one_that_a_keepers_last_copy_has_missed: (CutAfterMark, Snapshot), ProtectsUnrecordedWrite;
        a_snapshots_recorded_chunk_outlives_a_rollback: (RollbackAfterRecord, Snapshot), GivesUpRecordedWrite;
        a_jobs_recorded_chunk_outlives_a_rollback: (RollbackAfterRecord, Job), GivesUpRecordedWrite;
        a_snapshots_chunk_is_kept_again_after_a_rollback: (RollbackBeforeRecord, Snapshot), RecordsGivenUpWrite;
        a_jobs_chunk_is_kept_again_after_a_rollback: (RollbackBeforeRecord, Job), RecordsGivenUpWrite;
    }

    stories! {
        run;
        a_drain_keeps_the_only_intact_copy_of_a_block: DrainBesideRot, GivesUpUncompared;
        the_last_copy_of_an_open_file_serves_again: LastCopyReturns { is_open: true }, DistrustsTouchedCopy;
        so_does_that_of_a_file_that_was_closed_meanwhile: LastCopyReturns { is_open: false }, DistrustsTouchedCopy;
        the_newer_copy_wins_over_a_rolled_back_one: ShortRollback(Sequel::Nothing), OverwritesNewerCopy;
        both_are_kept_if_the_older_was_written: ShortRollback(Sequel::Write), OverwritesNewerCopy;
        both_are_kept_if_a_header_is_corrupt: ShortRollback(Sequel::HeaderRot(10)), OverwritesNewerCopy;
        both_are_kept_if_a_stamp_is_corrupt: ShortRollback(Sequel::HeaderRot(50)), OverwritesNewerCopy;
        both_are_kept_if_the_checksums_are_gone: ShortRollback(Sequel::ChecksumsVanish), OverwritesNewerCopy;
        an_exchanged_store_gives_way: Exchange { is_other_away: false }, OverwritesNewerCopy;
        an_exchanged_store_does_not_overwrite_an_absent_one: Exchange { is_other_away: true }, OverwritesNewerCopy;
        the_newer_copy_wins_without_a_look_at_the_older: RivalIsSilent, OverwritesNewerCopy;
        a_store_that_is_put_back_after_a_choice_is_kept: ReturnAfterChoice, OverwritesNewerCopy;
        a_half_built_copy_is_kept_when_its_source_is_rolled_back: RollbackDuringRebuild, OverwritesNewerCopy;
        it_is_no_conflict_when_its_source_only_loses_power: PowerCutDuringRebuild, SuspectsHalfBuiltCopy;
        damage_stays_on_record_while_its_copy_is_away: DamagedCopyLeaves, ForgetsDamage;
        a_file_ends_where_a_power_cut_has_left_it: SizeOutlivesData, TrustsRecordedSize;
        so_does_a_new_file_whose_object_is_gone: SizeOutlivesObject, TrustsRecordedSize;
        a_power_cut_does_not_refill_a_copy_that_a_rebuild_has_emptied: EmptiedCopyLosesPower, LeavesRemovalUnsynced;
        a_write_for_an_earlier_life_of_a_copy_does_nothing: LateWrite, ObeysLateOrder;
        neither_does_a_version: LateVersion, ObeysLateOrder;
        a_new_copy_need_not_have_the_version_of_its_earlier_life: SlowConfirmation, TrustsEarlierLife;
    }
}

/// The seeds that have found faults. Each is a test of its own, because a run takes seconds.
mod seeds_that_have_found_faults {
    macro_rules! seeds {
        ($run:ident; $($name:ident: $seed:literal,)*) => {$(
            #[test]
            fn $name() {
                super::$run($seed, None).unwrap_or_else(|output| panic!("seed {}: {output}", $seed));
            }
        )*};
    }

    seeds! {
        run_copies;
        a_store_is_exchanged_between_the_writes_and_the_sync_of_a_restripe: 40_007_081,
        a_store_is_exchanged_between_the_sync_and_the_end_of_a_restripe: 41_005_767,
        the_only_copy_of_a_new_keeper_is_rolled_back: 41_001_814,
        the_daemon_of_a_target_crashes_before_a_block_is_marked_lost: 41_008_078,
        both_new_copies_of_a_restripe_are_rolled_back_during_an_election: 52_002_854,
        a_rotten_copy_becomes_the_primary_by_the_registration_of_another: 52_005_444,
        the_primary_dies_between_a_repair_and_its_sync: 52_025_660,
        the_only_copy_returns_without_its_checksum_file: 60_008_685,
        a_repaired_block_rots_during_its_sync: 61_017_227,
        a_move_fails_after_the_repairs_have_looked_at_its_file: 70_002_247,
        a_late_version_reaches_the_half_made_copy_of_a_later_life: 72_037_989,
        the_only_copy_moves_away_and_back_during_a_confirmation: 80_002_610,
    }

    seeds! {
        run;
        a_disk_dies_with_the_only_good_copy_of_a_block: 47,
        another_disk_dies_with_the_only_good_copy_of_a_block: 111,
        a_snapshot_has_a_file_whose_length_was_lost_with_its_object: 1_069,
        a_read_hits_a_disk_that_has_just_failed_a_sync: 2_737,
        another_snapshot_has_a_file_whose_length_was_lost_with_its_object: 10_405,
        both_ends_of_a_broken_path_report_it: 11_776,
        a_leader_is_deposed_while_it_walks_the_lists: 26_829,
        an_object_is_dropped_after_its_first_write_has_failed: 28_613,
        several_requests_wait_to_scan_for_the_health_verdict: 28_970,
        two_objects_of_a_file_cannot_be_repaired_yet: 30_530,
        a_node_fails_right_after_a_snapshot_of_an_object_whose_copies_may_differ: 35_774,
        after_a_power_cut_one_store_returns_while_the_daemon_of_the_other_is_restarting: 40_801,
        a_node_restarts_at_the_moment_of_the_periodic_check_of_handles: 52_732,
        both_stores_lose_power_during_a_synchronous_write: 91_000_116,
        a_write_under_a_snapshot_meets_a_disk_that_has_just_died_and_comes_back: 4_000_717,
        a_store_returns_from_a_power_cut_while_only_clients_reach_the_other_copy: 5_000_138,
        a_store_is_expelled_just_after_its_disk_has_recovered: 7_000_040,
        after_a_power_cut_one_store_returns_while_the_leader_cannot_reach_the_other: 9_002_287,
        a_power_cut_interrupts_a_rebuild_onto_a_new_disk: 81_000_089,
        the_leader_expels_a_store_just_after_its_daemon_has_recovered: 81_000_144,
        both_stores_fail_during_an_fsync: 82_000_097,
        all_nodes_lose_power_during_the_write_of_a_keeper: 621_571_427,
    }

    seeds! {
        run_mounts;
        a_daemon_restarts_before_it_has_checked_the_names_of_a_revoked_directory: 4,
        a_read_asks_for_the_size_while_its_lock_becomes_exclusive_and_is_revoked: 7_000_494,
        an_append_waits_for_the_leader_until_its_node_is_down: 7_001_192,
        a_killed_daemons_append_waits_for_the_lock_of_its_repetition: 7_002_107,
        a_follower_gets_the_exclusive_lock_while_another_nodes_append_is_interrupted: 820_002_700,
    }
}
