//! Handles requests for transitions, including long polls.
//!
//! Invariant: a reply starts right after the transition that the request names, and has no gaps.

use super::table;
use crate::daemon::admin::server::refuse_because;
use admin::wire::{ErrorKind, Response, TRANSITIONS_MAX, TransitionsRequest, WAIT_MS_MAX};
use membership::{History, Transition};
use std::time::Duration;
use tokio::time::Instant;

/// Replies as soon as a matching transition exists, or with none when the request's timeout expires.
pub async fn handle(history: &History, request: TransitionsRequest) -> Response {
    let max = match request.max {
        0 => TRANSITIONS_MAX,
        max => max.min(TRANSITIONS_MAX),
    };
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    if request.before > 0 {
        return transitions_reply(before(history, request.before, max).iter());
    }
    let until = Instant::now() + Duration::from_millis(request.wait_ms.min(WAIT_MS_MAX).into());
    // Mark the channel as seen before reading the history, so that no wake-up is lost.
    let mut views = history.watch();
    loop {
        views.borrow_and_update();
        match after(history, request.after, max) {
            None => return too_old(request.after),
            Some(steps) if steps.is_empty() => {}
            Some(steps) => return transitions_reply(steps.iter()),
        }
        match tokio::time::timeout_at(until, views.changed()).await {
            Ok(Ok(())) => {}
            // Timed out, or membership has ended. In that case ssid exits and the client reconnects to its successor.
            Ok(Err(_)) | Err(_) => return Response::default(),
        }
    }
}

/// The last `max` transitions with numbers below `number`, the oldest first.
fn before(history: &History, number: u64, max: usize) -> Vec<Transition> {
    let table = history.table();
    let steps = table.transitions().rev().filter(|step| step.number < number).take(max);
    let mut steps: Vec<Transition> = steps.map(|step| Transition::clone(step)).collect();
    steps.reverse();
    steps
}

/// The first `max` transitions after `number`; `None` if some were already discarded. 0 starts at the oldest retained one.
fn after(history: &History, number: u64, max: usize) -> Option<Vec<Transition>> {
    let mut position = match number {
        0 => history.table().oldest().saturating_sub(1),
        number => number,
    };
    let mut steps = Vec::new();
    while steps.len() < max {
        let feed = history.feed(position);
        if feed.view.is_some() {
            // A snapshot instead of transitions means that some were discarded, perhaps just now.
            return None;
        }
        let Some(last) = feed.steps.last() else { break };
        position = last.number;
        steps.extend(feed.steps);
    }
    steps.truncate(max);
    Some(steps)
}

fn transitions_reply<'a>(steps: impl Iterator<Item = &'a Transition>) -> Response {
    Response { transitions: steps.map(table::transition).collect(), ..Response::default() }
}

fn too_old(after: u64) -> Response {
    let why = format!("the transitions after {after} are no longer kept; query the current membership again");
    refuse_because(ErrorKind::TooOld, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::{Command, Operation, Table, TableUpdate, View};

    /// The initial table, and the table after each of `count` changes.
    fn tables(count: u64) -> Vec<Table> {
        let row = membership::Node { id: 1, name: "one".into(), incarnation: 1, ..Default::default() };
        let mut table = Table::from_view(View { epoch: 1, nodes: vec![row], ..Default::default() });
        let mut all = vec![table.clone()];
        for n in 0..count {
            let drain = membership::command::Drain { node: 1, drained: n % 2 == 0 };
            table.apply(&Command { at_ms: n, act: Some(Operation::Drain(drain)) });
            all.push(table.clone());
        }
        all
    }

    fn numbers(reply: &Response) -> Vec<u64> {
        reply.transitions.iter().map(|step| step.number).collect()
    }

    fn request(after: u64) -> TransitionsRequest {
        TransitionsRequest { after, ..Default::default() }
    }

    #[tokio::test]
    async fn pages_have_no_holes_in_both_directions() {
        let history = History::new(tables(200).pop().unwrap());
        assert_eq!(numbers(&handle(&history, request(0)).await), (2..=201).collect::<Vec<_>>());
        assert_eq!(numbers(&handle(&history, request(150)).await), (151..=201).collect::<Vec<_>>());
        let few = TransitionsRequest { max: 3, ..request(5) };
        assert_eq!(numbers(&handle(&history, few).await), [6, 7, 8]);
        let last = TransitionsRequest { before: u64::MAX, max: 2, ..Default::default() };
        assert_eq!(numbers(&handle(&history, last).await), [200, 201]);
        assert_eq!(numbers(&handle(&history, request(201)).await), Vec::<u64>::new());
    }

    #[tokio::test]
    async fn what_is_forgotten_is_told() {
        let old = tables(membership::table::HISTORY_MAX as u64 + 10).pop().unwrap();
        let history = History::new(old);
        assert_eq!(handle(&history, request(5)).await.why(), ErrorKind::TooOld);
        assert_eq!(handle(&history, request(0)).await.transitions[0].number, 12);
    }

    #[tokio::test]
    async fn a_waiter_is_woken_by_the_next_one() {
        let all = tables(1);
        let history = History::new(all[0].clone());
        let waiting = TransitionsRequest { wait_ms: 20_000, ..request(1) };
        let (answered, ()) = tokio::join!(handle(&history, waiting), async {
            tokio::task::yield_now().await;
            let feed: TableUpdate = all[1].feed(1);
            assert!(history.take(&feed).is_some());
        });
        assert_eq!(numbers(&answered), [2]);
    }

    #[tokio::test]
    async fn a_waiter_whose_time_is_over_gets_none() {
        let history = History::new(tables(0).pop().unwrap());
        let waiting = TransitionsRequest { wait_ms: 1, ..request(1) };
        assert_eq!(handle(&history, waiting).await, Response::default());
    }
}
