//! The session never duplicates or loses a byte or an exit, whatever a restarted daemon resends.

use super::*;
use crate::wire::{TO_THE_END, WIDE_FROM};
use proptest::prelude::*;

fn running() -> Session {
    let mut session = Session::new(7);
    session.spawn(NodeId(2), TaskSpec::default()).unwrap();
    let started = StartedTask { pid: 32_768, start_time: 1, node: 2, ..StartedTask::default() };
    let event = session.receive(ToClient { index: 0, event: Some(Event::Started(started)) }).unwrap();
    assert_eq!(event.len(), 1);
    session
}

fn output(offset: u64, data: &[u8], end: bool) -> ToClient {
    ToClient {
        index: 0,
        event: Some(Event::Output(Chunk { stream: 1, offset, data: data.to_vec().into(), end })),
    }
}

fn bytes(events: &[TaskEvent]) -> Vec<u8> {
    let mut all = Vec::new();
    for event in events {
        if let TaskEventKind::Output { data, .. } = &event.news {
            all.extend(data);
        }
    }
    all
}

#[test]
fn output_that_comes_again_is_told_once() {
    let mut session = running();
    assert_eq!(bytes(&session.receive(output(0, b"hello ", false)).unwrap()), b"hello ");
    assert_eq!(bytes(&session.receive(output(0, b"hello wor", false)).unwrap()), b"wor");
    let events = session.receive(output(6, b"world", true)).unwrap();
    assert_eq!(bytes(&events), b"ld");
    assert_eq!(events.last().unwrap().news, TaskEventKind::OutputEnd { stream: 1 });
    assert!(session.receive(output(6, b"world", true)).unwrap().is_empty());
}

#[test]
fn what_is_written_is_acknowledged_when_it_is_worth_a_message() {
    let mut session = running();
    session.receive(output(0, &vec![1; FlowWindow::NARROW.bytes], true)).unwrap();
    assert_eq!(session.written(0, 1, FlowWindow::NARROW.credit - 1), None);
    let offset = FlowWindow::NARROW.credit as u64;
    assert_eq!(
        session.written(0, 1, 1),
        Some(to_daemon(0, Request::Acknowledge(StreamOffset { stream: 1, offset })))
    );
    assert_eq!(session.written(0, 1, 1), None);
}

#[test]
fn a_gap_breaks_the_connection_and_resume_says_where() {
    let mut session = running();
    session.receive(output(0, b"abc", false)).unwrap();
    assert!(session.receive(output(5, b"x", false)).unwrap_err().contains("3..5"));
    let [message] = &session.resume()[..] else { panic!("one task, one message") };
    let Some(Request::Resume(resume)) = &message.request else { panic!("{message:?}") };
    assert_eq!((resume.node, resume.pid), (2, 32_768));
    assert_eq!(resume.received, [StreamOffset { stream: 1, offset: 3 }]);
}

#[test]
fn a_task_not_known_to_run_is_asked_for_again() {
    let mut session = Session::new(7);
    let spec = TaskSpec { argv: vec!["true".into()], ..TaskSpec::default() };
    let (_, first) = session.spawn(NodeId(3), spec).unwrap();
    assert_eq!(session.resume(), [first]);
}

#[test]
fn whoever_waits_for_room_hears_that_the_task_has_become_wide() {
    let (mut session, window) = (running(), Bytes::from(vec![0; FlowWindow::NARROW.bytes]));
    let told = |event| ToClient { index: 0, event: Some(event) };
    for offset in (0..=WIDE_FROM).step_by(window.len()) {
        session.receive(told(Event::Accepted(StreamOffset { stream: 0, offset }))).unwrap();
        session.input(0, 0, &window);
        assert_eq!(session.input_room(0, 0), 0);
    }
    let events = session.receive(told(Event::Started(StartedTask { wide: true, ..StartedTask::default() })));
    assert_eq!(events.unwrap(), [TaskEvent { index: 0, news: TaskEventKind::InputRoom { stream: 0 } }]);
    assert_eq!(session.input_room(0, 0), FlowWindow::WIDE.bytes - window.len());
}

#[test]
fn input_is_kept_until_accepted_and_never_beyond_the_window() {
    let mut session = running();
    let (taken, chunks) = session.input(0, 0, &vec![1; FlowWindow::NARROW.bytes + 5].into());
    assert_eq!(taken, FlowWindow::NARROW.bytes);
    assert_eq!(chunks.len(), FlowWindow::NARROW.bytes / FlowWindow::NARROW.piece);
    assert_eq!(session.input_room(0, 0), 0);
    let accepted = Event::Accepted(StreamOffset { stream: 0, offset: 100 });
    let accepted = ToClient { index: 0, event: Some(accepted) };
    let room = TaskEvent { index: 0, news: TaskEventKind::InputRoom { stream: 0 } };
    assert_eq!(session.receive(accepted.clone()).unwrap(), [room], "whoever waits for room hears of it");
    assert!(session.receive(accepted).unwrap().is_empty());
    assert_eq!(session.input_room(0, 0), 100);
    session.end_input(0, 0);
    let again = session.resume();
    let Some(Request::Input(chunk)) = &again[1].request else { panic!("{:?}", again[1]) };
    assert_eq!(chunk.offset, 100);
    let Some(Request::Input(last)) = &again.last().unwrap().request else { panic!() };
    assert!(last.end);
}

#[test]
fn an_end_is_told_once_and_a_forgotten_task_is_silent() {
    let mut session = running();
    let end = ToClient {
        index: 0,
        event: Some(Event::Changed(StatusChange { ended: true, ..StatusChange::default() })),
    };
    assert_eq!(session.receive(end.clone()).unwrap().len(), 1);
    assert_eq!(session.receive(end.clone()).unwrap().len(), 0);
    assert!(session.forget(0).is_some());
    assert!(session.forget(0).is_none());
    assert!(session.receive(end).unwrap().is_empty());
    assert!(session.resume().is_empty());
}

/// `ssid` repeats the last status change on each new connection; the caller must see it only once.
#[test]
fn a_stop_is_told_once() {
    let mut session = running();
    let [stop, go_on] = [0x137f, 0xffff].map(|wait_status| {
        let change = StatusChange { wait_status, ..StatusChange::default() };
        ToClient { index: 0, event: Some(Event::Changed(change)) }
    });
    for (change, event) in [(&stop, 1), (&stop, 0), (&go_on, 1), (&stop, 1)] {
        assert_eq!(session.receive(change.clone()).unwrap().len(), event, "{change:?}");
    }
}

/// The exit and the output travel on different channels.
#[test]
fn an_end_that_overtakes_the_output_waits_for_it() {
    let written = vec![StreamOffset { stream: 1, offset: 5 }, StreamOffset { stream: 2, offset: TO_THE_END }];
    let change = StatusChange { ended: true, written, ..StatusChange::default() };
    let ended = TaskEvent { index: 0, news: TaskEventKind::Changed(change.clone()) };
    let without_errors = || {
        let mut session = running();
        let end = ToClient { index: 0, event: Some(Event::Changed(change.clone())) };
        assert_eq!(session.receive(end).unwrap(), []);
        assert_eq!(session.receive(output(0, b"abc", false)).unwrap().len(), 1);
        assert_eq!(session.receive(output(3, b"de", false)).unwrap().len(), 1);
        assert!(session.take_due().is_empty());
        session
    };
    let errors = Chunk { stream: 2, offset: 0, data: Bytes::new(), end: true };
    let errors = ToClient { index: 0, event: Some(Event::Output(errors)) };
    assert_eq!(without_errors().receive(errors).unwrap().last(), Some(&ended));
    let mut session = without_errors();
    session.refuse(0, 2);
    assert_eq!(session.take_due(), [ended], "nothing more comes that it could wait for");
}

#[test]
fn more_tasks_than_allowed_are_refused() {
    let mut session = Session::new(1);
    for _ in 0..TASKS_PER_CLIENT_MAX {
        session.spawn(NodeId(1), TaskSpec::default()).unwrap();
    }
    assert!(matches!(session.spawn(NodeId(1), TaskSpec::default()), Err(Error::TooMany { .. })));
}

proptest! {
    #[test]
    fn any_resending_gives_the_same_bytes(total in 1usize..400, cuts in prop::collection::vec((0usize..400, 1usize..80), 1..60)) {
        let stream: Vec<u8> = (0..total).map(|n| n as u8).collect();
        let mut session = running();
        let mut got = Vec::new();
        for (from, length) in cuts {
            let from = from.min(got.len());
            let to = (from + length).min(total);
            let events = session.receive(output(from as u64, &stream[from..to], to == total)).unwrap();
            got.extend(bytes(&events));
        }
        prop_assert_eq!(&got[..], &stream[..got.len()]);
    }

    #[test]
    fn no_event_of_any_shape_breaks_the_session(stream in 0u32..5, offset in any::<u64>(), data in prop::collection::vec(any::<u8>(), 0..20), end in any::<bool>(), mark in any::<u64>()) {
        let mut session = running();
        session.input(0, 0, &Bytes::from_static(b"abc"));
        let offset = offset % (u64::MAX - 100);
        let _ = session.receive(ToClient { index: 0, event: Some(Event::Output(Chunk { stream, offset, data: data.into(), end })) });
        let _ = session.receive(ToClient { index: 0, event: Some(Event::Accepted(StreamOffset { stream: 0, offset: mark })) });
        let _ = session.receive(ToClient { index: 9, event: None });
    }
}
