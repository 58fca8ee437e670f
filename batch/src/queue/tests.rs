use super::*;
use crate::accounting::{EndCause, UsageQuery};
use crate::wire::{JobExit, Rerun, VERSION};
use crate::{Array, ResourceChunk, SettingsChange, UserLimits, listing, scheduler};
use membership::{Node, NodeState, View};
use proptest::prelude::*;
use replog::StateMachine;

fn apply(queue: &mut Queue, request: &Request) -> Reply {
    Reply::decode(queue.apply(replog::Index(0), &request.encode_to_vec())).unwrap()
}

fn run(queue: &mut Queue, job: u64, operation: Operation) -> Reply {
    apply(queue, &Request::new(job, operation))
}

fn upgraded() -> Queue {
    let mut queue = Queue::default();
    run(&mut queue, 0, Operation::Upgrade(VERSION));
    queue
}

fn cores(cores: u32) -> Job {
    Job { chunks: vec![ResourceChunk { count: 1, cores, ranks: 1, node: None }], ..Job::default() }
}

fn after(condition: DependencyCondition, job: u64) -> Job {
    Job { dependencies: vec![Dependency { condition: condition.into(), job, index: None }], ..cores(1) }
}

fn submission(job: Job) -> Operation {
    Operation::Submit(Box::new(Submission {
        job,
        payload: JobPayload { script: "true".into(), ..JobPayload::default() },
    }))
}

fn submit(queue: &mut Queue, job: Job) -> u64 {
    run(queue, 0, submission(job)).job
}

fn start() -> Operation {
    Operation::Start(JobStart { slots: vec![Default::default()], ..JobStart::default() })
}

fn finish(code: u32) -> Operation {
    Operation::Finish(JobExit { exit_code: Some(code), ..JobExit::default() })
}

fn complete(queue: &mut Queue, job: u64, code: u32) {
    assert_eq!(run(queue, job, start()).error + &run(queue, job, finish(code)).error, "");
}

/// A membership view of one node with four cores.
fn view() -> View {
    View {
        nodes: vec![Node { id: 1, cpus: 4, state: NodeState::Up.into(), ..Node::default() }],
        ..View::default()
    }
}

/// Starts the jobs that can start, and returns their numbers.
fn schedule(queue: &mut Queue) -> Vec<u64> {
    scheduler::plan(queue, &view(), 0, usize::MAX)
        .starts
        .iter()
        .map(|request| apply(queue, request).job)
        .collect()
}

#[test]
fn after_a_recovery_nothing_starts_unreleased_and_no_number_is_used_again() {
    let mut queue = upgraded();
    let saved = submit(&mut queue, Job { checkpoint_ms: Some(1), ..cores(1) });
    let array = submit(&mut queue, Job { array: Array::parse("1-2"), ..cores(2) });
    assert_eq!(schedule(&mut queue), [saved, array + 1]);
    let waiting = submit(&mut queue, cores(1));
    queue.apply(replog::Index(0), &crate::recovery_command());
    run(&mut queue, saved, Operation::Requeue(0));
    run(&mut queue, array + 1, finish(1));
    assert!(schedule(&mut queue).is_empty());
    for job in [saved, array, waiting] {
        run(&mut queue, job, Operation::SetHeld(false));
    }
    assert_eq!(schedule(&mut queue), [saved, array + 2, waiting]);
    assert_eq!(submit(&mut queue, cores(1)), waiting + 1_000_001);
}

#[test]
fn each_condition_is_settled_by_each_outcome() {
    // `wanted` is whether a dependent job may start under after, afterok, afternotok and afterany.
    for (code, wanted) in [
        (Some(0), [true, true, false, true]),
        (Some(1), [true, false, true, true]),
        (None, [false, false, true, true]),
    ] {
        let mut queue = upgraded();
        let first = submit(&mut queue, cores(1));
        let early = DependencyCondition::ALL.map(|condition| submit(&mut queue, after(condition, first)));
        assert!(early.iter().all(|job| run(&mut queue, *job, start()).error.contains("held")));
        match code {
            Some(code) => complete(&mut queue, first, code),
            None => drop(run(&mut queue, first, Operation::Cancel(String::new()))),
        }
        for _ in 0..history::HISTORY_MAX {
            let job = submit(&mut queue, cores(1));
            complete(&mut queue, job, 0);
        }
        assert_eq!(queue.job(first), None);
        let late = DependencyCondition::ALL.map(|condition| submit(&mut queue, after(condition, first)));
        for jobs in [early, late] {
            assert_eq!(jobs.map(|job| run(&mut queue, job, start()).error.is_empty()), wanted, "{code:?}");
        }
    }
}

#[test]
fn a_failure_cancels_a_long_chain_and_unknown_jobs_are_refused() {
    let mut queue = upgraded();
    let first = submit(&mut queue, Job { array: Array::parse("1-2"), ..cores(1) });
    let last =
        (0..5_000).fold(first, |job, _| submit(&mut queue, after(DependencyCondition::Succeeded, job)));
    complete(&mut queue, first + 1, 3);
    assert_eq!(queue.job(last).unwrap().state(), State::Queued);
    complete(&mut queue, first + 2, 0);
    assert_eq!((queue.job(last).unwrap().state(), queue.next_queued(0)), (State::Cancelled, None));
    assert!(
        run(&mut queue, 0, submission(after(DependencyCondition::Ended, last + 1)))
            .error
            .contains("no such job")
    );
    let of_another_user =
        Request { uid: Some(5), ..Request::new(0, submission(after(DependencyCondition::Ended, last))) };
    assert!(apply(&mut queue, &of_another_user).error.contains("no such job"));
}

#[test]
fn jobs_that_may_not_or_cannot_run_are_passed_over_with_a_reason() {
    let mut queue = upgraded();
    for (uid, limits) in
        [(1, UserLimits { jobs: Some(1), cores: None }), (2, UserLimits { jobs: None, cores: Some(1) })]
    {
        run(
            &mut queue,
            0,
            Operation::Configure(SettingsChange { uid: Some(uid), limits, ..SettingsChange::default() }),
        );
    }
    let jobs = [
        (Job { user_hold: true, ..cores(1) }, Some(WaitReason::UserHold)),
        (after(DependencyCondition::Started, 1), Some(WaitReason::Dependency)),
        (Job { begin: Some(9), ..cores(1) }, Some(WaitReason::BeginTime)),
        (cores(5), Some(WaitReason::Nodes)),
        (Job { uid: 1, ..cores(1) }, None),
        (Job { uid: 1, ..cores(1) }, Some(WaitReason::JobLimit)),
        (Job { uid: 2, ..cores(2) }, Some(WaitReason::CoreLimit)),
        (Job { array: Array::parse("1-9%2"), ..cores(1) }, Some(WaitReason::ArrayLimit)),
        (Job { exclusive: true, ..cores(1) }, Some(WaitReason::Resources)),
        (cores(1), Some(WaitReason::Order)),
    ];
    let wanted = jobs.map(|(job, reason)| (submit(&mut queue, job), reason.map(i32::from)));
    assert_eq!(schedule(&mut queue), [5, 9, 10]);
    let listed = listing::page(
        &queue,
        &view(),
        &Request { without_subjobs: true, ..Request::default() },
        99,
        |_, _| (),
    );
    assert_eq!(listed.iter().map(|job| (job.number, job.reason)).collect::<Vec<_>>(), wanted);
}

fn limited(count: u32, seconds: u64) -> Job {
    Job { walltime: Some(seconds), ..cores(count) }
}

#[test]
fn a_later_job_starts_early_only_if_it_cannot_delay_the_first() {
    let mut queue = upgraded();
    let jobs = [limited(1, 100), limited(1, 500), limited(3, 50), limited(1, 101), cores(1), limited(1, 100)];
    jobs.into_iter().for_each(|job| _ = submit(&mut queue, job));
    assert_eq!(schedule(&mut queue), [1, 2, 6]);
    // Each limit is followed by the kill delay. Job 5 has no limit, but nothing waits behind it.
    assert_eq!(scheduler::estimates(&queue, &view(), 0), [(3, 110), (4, 170), (5, 170)].into());

    let mut queue = upgraded();
    [limited(3, 100), limited(2, 50), cores(1), cores(1)]
        .into_iter()
        .for_each(|job| _ = submit(&mut queue, job));
    assert_eq!(schedule(&mut queue), [1, 3], "the first waiting job leaves two cores over");

    let mut queue = upgraded();
    [cores(1), cores(4), limited(1, 1)].into_iter().for_each(|job| _ = submit(&mut queue, job));
    assert_eq!(schedule(&mut queue), [1], "a job without a limit may end at any time");
    assert_eq!(scheduler::estimates(&queue, &view(), 0), [].into());

    let mut queue = upgraded();
    let limits = UserLimits { jobs: None, cores: Some(2) };
    run(
        &mut queue,
        0,
        Operation::Configure(SettingsChange { uid: Some(1), limits, ..SettingsChange::default() }),
    );
    [limited(3, 100), Job { uid: 1, ..cores(2) }, Job { uid: 1, ..cores(1) }]
        .into_iter()
        .for_each(|job| _ = submit(&mut queue, job));
    assert_eq!(schedule(&mut queue), [1], "job 3 would use up the limit that job 2 needs");
}

#[test]
fn a_job_that_waits_for_a_gpu_keeps_only_its_own_cores_idle() {
    let mut view = view();
    view.nodes[0].info.push(membership::Property { key: "gpus".into(), value: "1".into() });
    let (mut queue, gpu) = (upgraded(), Job { chunk_gpus: vec![1], ..cores(1) });
    [gpu.clone(), gpu, cores(1), cores(1), cores(1)].into_iter().for_each(|job| _ = submit(&mut queue, job));
    let starts = scheduler::plan(&queue, &view, 0, usize::MAX).starts;
    assert_eq!(Vec::from_iter(starts.iter().map(|start| apply(&mut queue, start).job)), [1, 3, 4]);
    run(&mut queue, 3, finish(0));
    run(&mut queue, 1, finish(0));
    scheduler::plan(&queue, &view, 0, usize::MAX)
        .starts
        .iter()
        .for_each(|start| _ = apply(&mut queue, start));
    let indices =
        |job| queue.job(job).map(|job| (&job.slots[0].core_indices[..], &job.slots[0].gpu_indices[..]));
    assert_eq!([2, 4, 5].map(indices), [(&[0][..], &[0][..]), (&[2], &[]), (&[1], &[])].map(Some));
}

#[test]
fn each_run_leaves_one_record_and_a_late_report_ends_no_later_run() {
    let mut queue = upgraded();
    let (job, once) =
        (submit(&mut queue, Job { rerunnable: true, ..cores(1) }), submit(&mut queue, cores(1)));
    let dependent = submit(&mut queue, after(DependencyCondition::Ended, job));
    let rerun = || Operation::Rerun(Rerun { cause: EndCause::Requeued.into(), ..Rerun::default() });
    let end = |run| Operation::Finish(JobExit { exit_code: Some(143), run: Some(run), ..JobExit::default() });
    assert_eq!(schedule(&mut queue), [job, once]);
    assert!(run(&mut queue, once, rerun()).error.contains("not rerunnable"));
    run(&mut queue, job, rerun());
    run(&mut queue, job, end(1));
    assert_eq!(schedule(&mut queue), [job]);
    assert!(run(&mut queue, job, end(1)).error.contains("another run"));
    run(&mut queue, job, rerun());
    run(&mut queue, job, Operation::Cancel(String::new()));
    run(&mut queue, job, end(2));
    assert_eq!(schedule(&mut queue), [dependent]);
    let records = queue.ledger().unwrap().records(UsageQuery::default()).0;
    let found = Vec::from_iter(records.iter().map(|record| (record.run, record.cause())));
    assert_eq!(found, [(2, EndCause::Cancelled), (1, EndCause::Requeued)]);
}

#[test]
fn a_script_that_has_ended_is_not_requeued_during_its_epilogue() {
    let mut queue = upgraded();
    let job = submit(&mut queue, Job { rerunnable: true, ..cores(1) });
    let dependent = submit(&mut queue, after(DependencyCondition::Succeeded, job));
    assert_eq!(schedule(&mut queue), [job]);
    run(&mut queue, job, Operation::Rerun(Rerun { cause: EndCause::Requeued.into(), ..Rerun::default() }));
    let exit = JobExit { exit_code: Some(0), is_settled: true, ..JobExit::default() };
    run(&mut queue, job, Operation::Finish(exit));
    assert_eq!(schedule(&mut queue), [dependent]);
}

#[test]
fn a_requeued_job_is_held_on_request_and_after_a_hundred_reruns() {
    let mut queue = upgraded();
    let job = submit(&mut queue, Job { rerunnable: true, ..cores(1) });
    let mut held_after = Vec::new();
    for round in 1..=201 {
        if schedule(&mut queue).is_empty() {
            held_after.push(queue.job(job).unwrap().restarts);
            run(&mut queue, job, Operation::SetHeld(false));
            assert_eq!(schedule(&mut queue), [job]);
        }
        run(&mut queue, job, Operation::Rerun(Rerun { holds: round == 7, ..Rerun::default() }));
        run(&mut queue, job, finish(143));
    }
    assert_eq!(held_after, [7, 100, 200]);
}

#[test]
fn version_1_stores_nothing_that_an_older_voter_would_drop() {
    let mut queue = Queue::default();
    run(&mut queue, 0, Operation::Upgrade(1));
    let job = submit(&mut queue, Job { account: "lab".into(), ..cores(1) });
    schedule(&mut queue);
    let exit =
        JobExit { exit_code: Some(0), requeues: true, used: Some(Default::default()), ..JobExit::default() };
    run(&mut queue, job, Operation::Finish(exit));
    let slots = vec![crate::NodeAllocation { node: 1, cores: 1, ranks: 1, ..Default::default() }];
    let state = State::Completed.into();
    let wanted = Job { number: job, state, slots, started: Some(0), exit_code: Some(0), ..cores(1) };
    assert_eq!((queue.job(job), queue.ledger()), (Some(&wanted), None));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
    #[test]
    fn no_job_starts_twice_or_early_and_snapshots_lose_nothing(steps in prop::collection::vec((0..14usize, 1..9u64), 0..80)) {
        let (mut queue, mut started, mut needs) = (upgraded(), BTreeSet::new(), BTreeMap::new());
        for (kind, job) in steps {
            let operation = [
                start(),
                submission(after(DependencyCondition::Succeeded, job)),
                submission(Job { array: Array::parse("1-2"), ..after(DependencyCondition::Succeeded, job) }),
                submission(Job { array: Array::parse("1-3%2"), ..cores(1) }),
                submission(cores(1)),
                Operation::Cancel(String::new()),
                Operation::SetSuspended(true),
                Operation::SetSuspended(false),
                Operation::SetHeld(true),
                Operation::SetHeld(false),
                finish(0),
                Operation::Finish(JobExit::default()),
                Operation::Alter(Box::new(cores(2))),
                Operation::Alter(Box::new(limited(1, 5))),
            ][kind].clone();
            let reply = run(&mut queue, job, operation);
            if reply.error.is_empty() && kind == 0 {
                prop_assert!(started.insert(job));
                let whole = queue.job(job).unwrap().full_id().number.0;
                prop_assert!(needs.get(&whole).is_none_or(|first| queue.job(*first).unwrap().has_succeeded()));
            } else if reply.error.is_empty() && kind <= 2 {
                needs.insert(reply.job, job);
            }
            let mut restored = Queue::default();
            restored.restore(queue.snapshot()).unwrap();
            prop_assert_eq!(&restored, &queue);
        }
    }
}
