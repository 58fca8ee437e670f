//! PMI-1's spawn request, the one message of many lines: for each program `mcmd=spawn`, a `key=value` on each line, and `endcmd`.

use crate::protocol::{Pair, Spawn, SpawnApp};
use bytes::Bytes;
use std::collections::HashMap;

const REQUEST_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub struct Parser {
    /// The fields of the block that is being read.
    block: Option<HashMap<String, Bytes>>,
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
        let fields = self.block.get_or_insert_default();
        if let Some(at) = line.iter().position(|byte| *byte == b'=') {
            fields
                .insert(String::from_utf8_lossy(&line[..at]).into(), Bytes::copy_from_slice(&line[at + 1..]));
        }
        if line.trim_ascii() != b"endcmd" {
            return Ok(None);
        }
        let block = Block(self.block.take().unwrap_or_default());
        let arguments = (1..=block.number("argcnt")?).map(|index| block.field(&format!("arg{index}")));
        self.request.apps.push(SpawnApp {
            ranks: block.number("nprocs")?,
            argv: [block.field("execname")].into_iter().chain(arguments).collect::<Result<_, _>>()?,
            env: Vec::new(),
            hints: block.pairs("info")?,
        });
        self.request.pairs.extend(block.pairs("preput")?);
        let is_last = block.number("spawnssofar")? >= block.number("totspawns")?;
        Ok(is_last.then(|| std::mem::take(self).request))
    }
}

struct Block(HashMap<String, Bytes>);

impl Block {
    fn field(&self, name: &str) -> Result<Bytes, String> {
        self.0.get(name).cloned().ok_or_else(|| format!("mcmd=spawn without {name}="))
    }

    fn text(&self, name: &str) -> Result<String, String> {
        Ok(String::from_utf8_lossy(&self.field(name)?).into())
    }

    /// 0 if it is missing.
    fn number(&self, name: &str) -> Result<u32, String> {
        self.text(name)
            .map_or(Ok(0), |text| text.trim().parse().map_err(|_| format!("{name}= is not a number")))
    }

    fn pairs(&self, list: &str) -> Result<Vec<Pair>, String> {
        let pair = |index| {
            Ok(Pair {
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

    proptest! {
        #[test]
        fn arguments_arrive_unchanged(arguments in prop::collection::vec("endcmd|mcmd=spawn|[a= é]{0,6}", 0..5)) {
            let mut parser = Parser::default();
            let head = ["mcmd=spawn".into(), "execname=a".into(), format!("argcnt={}", arguments.len())];
            for line in head.into_iter().chain((1..).zip(&arguments).map(|(index, word)| format!("arg{index}={word}"))) {
                prop_assert_eq!(parser.push(line.as_bytes()), Ok(None));
            }
            prop_assert_eq!(&parser.push(b"endcmd").unwrap().unwrap().apps[0].argv[1..], &arguments[..]);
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
