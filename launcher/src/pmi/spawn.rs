//! PMI-1's spawn request, the one message of many lines: for each program `mcmd=spawn`, a `key=value` on each line, and `endcmd`.
//!
//! MPICH does not escape a newline in an argument. So a line that starts with no key of the protocol continues the value before it.

use crate::protocol::{KeyValue, Spawn, SpawnApp};
use bytes::Bytes;
use std::collections::HashMap;

const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Keys whose values are single words.
const WORD_KEYS: [&str; 7] =
    ["mcmd", "nprocs", "totspawns", "spawnssofar", "argcnt", "preput_num", "info_num"];
/// Prefixes of the numbered keys, with the key of their count and their first number.
const LISTS: [(&str, &str, u32); 5] = [
    ("arg", "argcnt", 1),
    ("preput_key_", "preput_num", 0),
    ("preput_val_", "preput_num", 0),
    ("info_key_", "info_num", 0),
    ("info_val_", "info_num", 0),
];

#[derive(Debug, Default)]
pub struct Parser {
    /// The block that is being read.
    block: Option<ProgramBlock>,
    request: Spawn,
    bytes: usize,
}

impl Parser {
    /// True if this line is a part of a request.
    pub fn takes(&self, line: &[u8]) -> bool {
        self.block.is_some() || line.starts_with(b"mcmd=")
    }

    /// Returns the request after its last line, or what is wrong with it.
    pub fn push(&mut self, line: &[u8]) -> Result<Option<Spawn>, String> {
        self.bytes += line.len() + 1;
        if self.bytes > REQUEST_BYTES_MAX {
            return Err(format!("a spawn request longer than {REQUEST_BYTES_MAX} bytes"));
        }
        let block = self.block.get_or_insert_default();
        if !block.add_line(line)? {
            return Ok(None);
        }
        let block = self.block.take().unwrap_or_default();
        let arguments = (1..=block.number("argcnt")?).map(|index| block.field(&format!("arg{index}")));
        self.request.apps.push(SpawnApp {
            ranks: block.number("nprocs")?,
            argv: [block.field("execname")].into_iter().chain(arguments).collect::<Result<_, _>>()?,
            env: Vec::new(),
            hints: block.pairs("info")?,
        });
        self.request.pairs.extend(block.pairs("preput")?);
        block.check_lists()?;
        let is_last = block.number("spawnssofar")? >= block.number("totspawns")?;
        Ok(is_last.then(|| std::mem::take(self).request))
    }
}

/// The number in a key such as `arg2`.
fn index_in(key: &str, prefix: &str) -> Option<u32> {
    key.strip_prefix(prefix)?.parse().ok()
}

fn ambiguous(key: &str) -> String {
    format!("a spawn argument with a line that starts with {key}=, which PMI-1 cannot carry")
}

/// The lines of one program in a spawn request, from `mcmd=spawn` to `endcmd`.
#[derive(Debug, Default)]
struct ProgramBlock {
    fields: HashMap<String, Vec<u8>>,
    last_key: String,
}

impl ProgramBlock {
    /// Returns true if the line ends the block.
    fn add_line(&mut self, line: &[u8]) -> Result<bool, String> {
        let is_key = |key: &&str| {
            *key == "execname"
                || WORD_KEYS.contains(key)
                || LISTS.iter().any(|list| index_in(key, list.0).is_some())
        };
        let key = line.iter().position(|byte| *byte == b'=').and_then(|at| str::from_utf8(&line[..at]).ok());
        if let Some(key) = key.filter(is_key) {
            self.last_key = key.into();
            let earlier = self.fields.insert(key.into(), line[key.len() + 1..].into());
            return earlier.map_or(Ok(false), |_| Err(ambiguous(key)));
        }
        // The counts of the other lists follow the arguments.
        if line.trim_ascii() == b"endcmd" && index_in(&self.last_key, "arg").is_none() {
            return Ok(true);
        }
        if let Some(value) =
            self.fields.get_mut(&self.last_key).filter(|_| !WORD_KEYS.contains(&&*self.last_key))
        {
            value.extend([b"\n", line].concat());
        }
        Ok(false)
    }

    /// Refuses a list entry beyond the list's count: it must really be a line within another value.
    fn check_lists(&self) -> Result<(), String> {
        for (prefix, count, first) in LISTS {
            let indices = first..self.number(count)?.saturating_add(first);
            let is_beyond =
                |key: &&String| index_in(key, prefix).is_some_and(|index| !indices.contains(&index));
            if let Some(key) = self.fields.keys().find(is_beyond) {
                return Err(ambiguous(key));
            }
        }
        Ok(())
    }

    fn field(&self, name: &str) -> Result<Bytes, String> {
        self.fields.get(name).cloned().map(Bytes::from).ok_or_else(|| format!("mcmd=spawn without {name}="))
    }

    fn text(&self, name: &str) -> Result<String, String> {
        Ok(String::from_utf8_lossy(&self.field(name)?).into())
    }

    /// Parses a numeric field; 0 if it is missing.
    fn number(&self, name: &str) -> Result<u32, String> {
        self.text(name)
            .map_or(Ok(0), |text| text.trim().parse().map_err(|_| format!("{name}= is not a number")))
    }

    fn pairs(&self, list: &str) -> Result<Vec<KeyValue>, String> {
        let pair = |index| {
            Ok(KeyValue {
                key: self.text(&format!("{list}_key_{index}"))?,
                value: self.text(&format!("{list}_val_{index}"))?,
            })
        };
        (0..self.number(&format!("{list}_num"))?).map(pair).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// What the parser makes of the lines that MPICH sends for these arguments.
    fn parse(arguments: &[String]) -> Result<Vec<Bytes>, String> {
        let words: String =
            (1..).zip(arguments).map(|(index, word)| format!("arg{index}={word}\n")).collect();
        let text = format!(
            "mcmd=spawn\nexecname=a\n{words}argcnt={}\npreput_num=0\ninfo_num=0\nendcmd",
            arguments.len()
        );
        let mut parser = Parser::default();
        let request = text.split('\n').find_map(|line| parser.push(line.as_bytes()).transpose());
        Ok(request.unwrap()?.apps[0].argv[1..].to_vec())
    }

    #[test]
    fn an_argument_that_looks_like_more_fields_is_refused() {
        for line in ["arg2=x", "arg3=x", "argcnt=1", "info_key_0=host", "execname=b"] {
            assert!(
                parse(&[format!("a\n{line}"), "b".into()]).unwrap_err().contains("cannot carry"),
                "{line}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn arguments_arrive_unchanged(arguments in prop::collection::vec("mcmd=spawn|(endcmd|[a= é\n]){0,6}", 0..5)) {
            prop_assert_eq!(parse(&arguments).unwrap(), arguments);
        }

        #[test]
        fn any_lines_give_a_program_or_an_error(lines in prop::collection::vec("endcmd|(execname|argcnt|arg1|info_num|totspawns)=(1|x|4294967295)", 0..12)) {
            let mut parser = Parser::default();
            for request in lines.iter().filter_map(|line| parser.push(line.as_bytes()).ok().flatten()) {
                prop_assert!(request.apps.iter().all(|app| !app.argv.is_empty()));
            }
        }
    }
}
