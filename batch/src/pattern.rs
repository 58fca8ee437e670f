//! Slurm's patterns for file names, such as `%x-%A_%3a.out`.

use crate::job::Job;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// What Slurm writes for `%a` outside an array.
const NO_INDEX: u32 = u32::MAX - 1;
const WIDTH_MAX: usize = 10;

/// The script or the task for which a pattern is expanded.
#[derive(Clone, Copy)]
pub struct Writer<'a> {
    /// Its job.
    pub job: &'a Job,
    /// The name of the job's owner.
    pub user: &'a str,
    /// The name of its node.
    pub node: &'a str,
    /// The position of that node in the step.
    pub node_index: usize,
    /// The step's number; `None` for the script.
    pub step: Option<u64>,
    /// The task's number.
    pub task: usize,
}

/// Replaces each `%[WIDTH]LETTER` for which `value` has a text.
fn replace(mut rest: &[u8], mut value: impl FnMut(u8, usize) -> Option<String>) -> Vec<u8> {
    let mut path = Vec::new();
    while let Some(at) = rest.iter().position(|byte| *byte == b'%') {
        path.extend(&rest[..at]);
        rest = &rest[at + 1..];
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let width = String::from_utf8_lossy(&rest[..digits]).parse().unwrap_or(0).min(WIDTH_MAX);
        let text = rest
            .get(digits)
            .and_then(|&letter| if letter == b'%' { Some("%".into()) } else { value(letter, width) });
        path.extend(text.as_deref().unwrap_or("%").bytes());
        rest = if text.is_some() { &rest[digits + 1..] } else { rest };
    }
    [&path, rest].concat()
}

/// The pattern that stands for exactly this text.
pub fn literal(text: &[u8]) -> Vec<u8> {
    Vec::from_iter(text.split(|byte| *byte == b'%')).join(&b"%%"[..])
}

/// True if each subjob of an array gets a name of its own from the pattern.
pub fn differs_by_subjob(pattern: &[u8]) -> bool {
    let mut differs = false;
    replace(pattern, |letter, _| {
        differs |= b"jJa".contains(&letter);
        None
    });
    differs
}

impl Writer<'_> {
    /// The file's name.
    pub fn expand(&self, pattern: &[u8]) -> OsString {
        let (number, id) = (self.job.number, self.job.full_id());
        let value = |letter, width: usize| {
            Some(match (letter, self.step) {
                (b'J', Some(step)) => format!("{number:0width$}.{step}"),
                (b'j' | b'J', _) => format!("{number:0width$}"),
                (b'A', _) => format!("{:0width$}", id.number.0),
                (b'a', _) => format!("{:0width$}", id.index().unwrap_or(NO_INDEX)),
                (b'b', _) => format!("{:0width$}", id.index().unwrap_or(NO_INDEX) % 10),
                (b's', Some(step)) => format!("{step:0width$}"),
                (b's', None) => "batch".into(),
                (b't', _) => format!("{:0width$}", self.task),
                (b'n', _) => format!("{:0width$}", self.node_index),
                (b'N', _) => self.node.into(),
                (b'u', _) => self.user.into(),
                (b'x', _) => self.job.name.clone(),
                _ => return None,
            })
        };
        OsString::from_vec(replace(pattern, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::SubjobPosition;
    use proptest::prelude::*;

    fn expand(pattern: &[u8]) -> OsString {
        let job = Job {
            number: 9,
            name: "%j".into(),
            subjob: Some(SubjobPosition { array: 7, index: 3 }),
            ..Job::default()
        };
        Writer { job: &job, user: "u", node: "n2", node_index: 1, step: Some(4), task: 5 }.expand(pattern)
    }

    #[test]
    fn each_letter_is_replaced_once() {
        assert_eq!(expand(b"%x %u %A_%3a %j %J %s %N %n %2t %%j %q %"), "%j u 7_003 9 9.4 4 n2 1 05 %j %q %");
        assert!(differs_by_subjob(b"%3a") && !differs_by_subjob(b"%A%x%N"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]
        #[test]
        fn a_literal_stays_as_it_is(text in "[%%jaN09é/]{0,12}") {
            prop_assert_eq!(expand(&literal(text.as_bytes())), &text[..]);
            prop_assert!(!differs_by_subjob(&literal(text.as_bytes())));
        }
    }
}
