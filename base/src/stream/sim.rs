//! Runs a sender and a receiver over a network that loses, repeats and reorders pieces and acknowledgements. The reader
//! must get exactly the stream and then its end, and neither side may exceed its window.

use super::Retained;
use crate::Prng;
use bytes::Bytes;

const STEPS_MAX: usize = 50_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    ReleasesWhenSent,
    IgnoresOffsets,
    TrustsEveryEnd,
}

/// A message that stays in the network, so that it may come again, or that leaves it.
fn deliver<T: Clone>(network: &mut Vec<T>, prng: &mut Prng) -> Option<T> {
    let index = prng.below(network.len().max(1) as u64) as usize;
    let message = network.get(index).cloned()?;
    if !prng.one_in(3) {
        network.swap_remove(index);
    }
    (!prng.one_in(5)).then_some(message)
}

fn run(seed: u64, canary: Option<Canary>) -> Result<(), &'static str> {
    let mut prng = Prng::new(seed);
    // Some streams have pieces that are large enough to be held by reference.
    let scale = if prng.one_in(10) { 500 } else { 1 };
    let mut size = |most: u64| scale * (1 + prng.below(most) as usize);
    let (length, windows, piece_max) = (size(300) - scale, [size(100), size(100)], size(60));
    let source = Bytes::from_iter((0..length).map(|index| (index % 251) as u8));
    let first = prng.below(1 << 40);
    let [mut sender, mut receiver] = [first; 2].map(Retained::starting_at);
    let (mut pieces, mut acknowledgements, mut read) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..STEPS_MAX {
        let most = 1 + prng.below(piece_max as u64) as usize;
        match prng.below(8) {
            0 => {
                let rest = source.slice((sender.end() - first) as usize..);
                sender.push(rest.slice(..rest.len().min(most).min(sender.room(windows[0]))));
                if rest.is_empty() {
                    sender.finish();
                }
            }
            1 => {
                let offset = sender.start() + prng.below(sender.len() as u64 + 1) * prng.below(2);
                let data = sender.piece(offset, most);
                let end = offset + data.len() as u64;
                pieces.push((offset, data, sender.is_finished() && end == sender.end()));
                if canary == Some(Canary::ReleasesWhenSent) {
                    sender.release(end);
                }
            }
            2 | 3 => {
                let Some((offset, data, is_last)) = deliver(&mut pieces, &mut prng) else { continue };
                let offset = if canary == Some(Canary::IgnoresOffsets) { receiver.end() } else { offset };
                if receiver.receive(offset, &data, is_last, windows[1]).is_ok()
                    && is_last
                    && canary == Some(Canary::TrustsEveryEnd)
                {
                    receiver.finish();
                }
            }
            4 => acknowledgements.push(receiver.start()),
            5 | 6 => deliver(&mut acknowledgements, &mut prng)
                .into_iter()
                .for_each(|offset| sender.release(offset)),
            _ => {
                read.extend_from_slice(&receiver.front()[..receiver.front().len().min(most)]);
                receiver.release(first + read.len() as u64);
            }
        }
        if sender.len() > windows[0] || receiver.len() > windows[1] {
            return Err("a window is exceeded");
        }
        if receiver.is_finished() && receiver.is_empty() {
            return (read == source).then_some(()).ok_or("the reader gets wrong data");
        }
    }
    Err("the stream does not end")
}

#[test]
fn the_reader_gets_exactly_the_stream() {
    (0..300).for_each(|seed| assert_eq!(run(seed, None), Ok(()), "seed {seed}"));
}

#[test]
fn each_canary_is_caught() {
    for canary in [Canary::ReleasesWhenSent, Canary::IgnoresOffsets, Canary::TrustsEveryEnd] {
        assert!((0..300).any(|seed| run(seed, Some(canary)).is_err()), "{canary:?}");
    }
}
