//! How much of a task's output is sent ahead.

use crate::node::{Node, NodeOptions, shell, task};
use crate::node_or_skip;
use pm::wire::init::{InitReport, Request};
use pm::wire::{FlowWindow, STDOUT, StreamOffset, TaskSpec, WIDE_FROM};

#[test]
fn a_task_that_nobody_listens_to_waits() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    daemon.spawn(1, shell("head -c 2000000 /dev/zero; echo done >&2")).unwrap();
    let mut got = 0;
    while got < FlowWindow::NARROW.bytes {
        got += daemon.chunk(1, STDOUT).data.len();
    }
    assert_eq!(got, FlowWindow::NARROW.bytes, "exactly one window without an acknowledgement");
    daemon.send_request(
        Some(task(1)),
        Request::Acknowledge(StreamOffset { stream: STDOUT, offset: got as u64 }),
    );
    assert_eq!(daemon.output(1, STDOUT, got as u64).len() + got, 2_000_000);
    assert_eq!(daemon.change(1).wait_status, 0);
}

#[test]
fn a_task_that_writes_much_becomes_wide_and_says_so() {
    let node = node_or_skip!(NodeOptions::default());
    let mut daemon = node.daemon();
    assert!(!daemon.spawn(1, TaskSpec { may_widen: true, ..shell("exec yes") }).unwrap().wide);
    let (mut offset, mut ahead) = (0, 0);
    while offset < WIDE_FROM {
        offset += daemon.chunk(1, STDOUT).data.len() as u64;
        daemon.send_request(Some(task(1)), Request::Acknowledge(StreamOffset { stream: STDOUT, offset }));
    }
    daemon.wait_for(|told| {
        matches!(&told.report, Some(InitReport::Started(started)) if started.wide).then_some(())
    });
    while ahead < FlowWindow::WIDE.bytes {
        ahead += daemon.chunk(1, STDOUT).data.len();
    }
    assert_eq!(ahead, FlowWindow::WIDE.bytes);
}
