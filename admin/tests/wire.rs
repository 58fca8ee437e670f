//! Decoding arbitrary bytes yields a message or an error, never a panic.

use admin::wire::{
    ApiNodeState, ChangeRequest, ErrorKind, Request, RequestKind, Response, TableChange, Transition,
    TransitionsRequest,
};
use proptest::prelude::*;
use prost::Message;

proptest! {
    #[test]
    fn any_bytes_are_a_request_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = Request::decode(&bytes[..]);
        let _ = Transition::decode(&bytes[..]);
        if let Ok(reply) = Response::decode(&bytes[..]) {
            use_all(&reply);
        }
    }

    #[test]
    fn a_damaged_answer_is_an_answer_or_an_error(at in 0usize..200, bit in 0u32..8, cut in 0usize..200) {
        let mut bytes = sample().encode_to_vec();
        let at = at % bytes.len();
        bytes[at] ^= 1 << bit;
        bytes.truncate(cut.max(1).min(bytes.len()));
        if let Ok(reply) = Response::decode(&bytes[..]) {
            use_all(&reply);
        }
    }

    #[test]
    fn a_question_of_the_future_decodes_to_none(tag in 100u32..1000, bytes in prop::collection::vec(any::<u8>(), 0..50)) {
        let mut frame = Vec::new();
        prost::encoding::bytes::encode(tag, &bytes, &mut frame);
        prop_assert_eq!(Request::decode(&frame[..]).unwrap().ask, None);
    }
}

/// Uses a reply in every way that the API does.
fn use_all(reply: &Response) {
    for transition in &reply.transitions {
        for change in admin::api::changes(transition) {
            let _ = (change.id.to_string(), change.is_simple(), change.from.name(), change.cause.name());
        }
    }
    let view = reply.view.clone().unwrap_or_default();
    let _ = (view.regions(), view.find("1"), view.nodes.iter().map(admin::api::state_of).count());
}

fn sample() -> Response {
    use admin::wire::{Change, ChangeCause, Node, View};
    let node = Node { id: 3, name: "node3".into(), incarnation: 7, draining: true, ..Node::default() };
    let change = Change {
        node: 3,
        from: ApiNodeState::Up as i32,
        to: ApiNodeState::Shutdown as i32,
        cause: ChangeCause::Drained as i32,
        text: "x".into(),
        name: "node3".into(),
    };
    Response {
        view: Some(View {
            epoch: 9,
            cluster: "blue".into(),
            master: 1,
            nodes: vec![node],
            ..View::default()
        }),
        transitions: vec![Transition { number: 9, at_ms: 1, changes: vec![change] }],
        why: ErrorKind::TooOld as i32,
        error: "too old".into(),
        ..Response::default()
    }
}

#[test]
fn what_is_written_is_read_back() {
    let reply = sample();
    assert_eq!(Response::decode(&reply.encode_to_vec()[..]).unwrap(), reply);
    for request_kind in [
        RequestKind::Nodes(()),
        RequestKind::Transitions(TransitionsRequest { after: 5, max: 1, wait_ms: 9, before: 0 }),
        RequestKind::Change(ChangeRequest { wish: Some(TableChange::Voters(5)) }),
    ] {
        let request = Request { ask: Some(request_kind) };
        assert_eq!(Request::decode(&request.encode_to_vec()[..]).unwrap(), request);
    }
}

#[test]
fn states_are_known_by_their_names() {
    for state in (0..=10).map(|n| ApiNodeState::try_from(n).unwrap()) {
        assert_eq!(ApiNodeState::of_name(&state.name().to_lowercase()), Some(state));
    }
    assert_eq!(ApiNodeState::of_name("upp"), None);
}
