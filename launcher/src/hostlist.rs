//! Slurm's short notations for lists of host names, `node[1-3,7]`, and of counts, `2(x3),1`.

use crate::hosts::{self, Error, HostListErrorKind};

/// The names in a list, which need not be those of nodes.
pub fn expand(list: &str) -> Result<Vec<String>, Error> {
    let mut names = Vec::new();
    for word in hosts::split_list(list) {
        names.extend(hosts::expand(word).map_err(|problem| problem.at("the host list"))?);
        if names.len() > crate::RANKS_MAX as usize {
            return Err(HostListErrorKind::TooMany.at("the host list"));
        }
    }
    Ok(names)
}

/// A name, split in front of the digits at its end.
struct Numbered<'a> {
    prefix: &'a str,
    digits: &'a str,
    number: Option<u32>,
}

impl Numbered<'_> {
    fn of(name: &str) -> Numbered<'_> {
        let (prefix, digits) = name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len());
        Numbered { prefix, digits, number: digits.parse().ok() }
    }

    fn precedes(&self, other: &Numbered<'_>) -> bool {
        let next = self.number.and_then(|number| number.checked_add(1));
        next.is_some_and(|next| format!("{next:0width$}", width = self.digits.len()) == other.digits)
    }
}

/// The list that [`expand`] turns into these names, in the same order.
pub fn compress(names: &[impl AsRef<str>]) -> String {
    let names = Vec::from_iter(names.iter().map(|name| Numbered::of(name.as_ref())));
    let range = |run: &[Numbered<'_>]| match run {
        [first, .., last] => format!("{}-{}", first.digits, last.digits),
        _ => run[0].digits.into(),
    };
    let groups =
        names.chunk_by(|one, other| one.prefix == other.prefix && one.number.and(other.number).is_some());
    let texts = groups.map(|group| {
        let ranges = Vec::from_iter(group.chunk_by(Numbered::precedes).map(range)).join(",");
        let prefix = group[0].prefix;
        if group.len() == 1 { format!("{prefix}{ranges}") } else { format!("{prefix}[{ranges}]") }
    });
    Vec::from_iter(texts).join(",")
}

/// One count for each node, with repetitions written as `2(x3)`.
pub fn counts(counts: impl IntoIterator<Item = u32>) -> String {
    let text =
        |run: &[u32]| if run.len() == 1 { run[0].to_string() } else { format!("{}(x{})", run[0], run.len()) };
    Vec::from_iter(Vec::from_iter(counts).chunk_by(u32::eq).map(text)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn runs_are_written_as_slurm_writes_them() {
        assert_eq!(compress(&["a08", "a09", "a10", "a3", "b", "c9", "c10", "d1"]), "a[08-10,3],b,c[9-10],d1");
        assert_eq!(counts([2, 2, 2, 1]), "2(x3),1");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]
        #[test]
        fn expansion_undoes_compression(names in prop::collection::vec("(n|n|r1-)(0?[019]{0,2}|9{11})", 0..12)) {
            prop_assert_eq!(expand(&compress(&names)).unwrap(), names);
        }
    }
}
