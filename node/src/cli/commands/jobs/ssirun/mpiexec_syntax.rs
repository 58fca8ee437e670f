//! The mpiexec syntax that clap lacks: long options with one dash, and programs separated by colons.

use super::options::{ProgramArgs, Ssirun};
use clap::{Arg, Args, Command, FromArgMatches};
use std::ffi::OsString;

/// Rewrites the options in front of the first program into clap's syntax.
pub fn normalize(words: Vec<OsString>) -> Vec<OsString> {
    let mut definition = Ssirun::augment_args(Command::new("ssirun")).arg(Arg::new("dir").long("dir"));
    definition.build();
    let mut line = Vec::new();
    let mut words = words.into_iter().peekable();
    while let Some(word) = words.next_if(|word| word.len() > 1 && word.as_encoded_bytes()[0] == b'-') {
        if word == "--" {
            line.extend(["--last-program".into(), word]);
            break;
        }
        let (needs_dash, mut values) = classify(&definition, &word.to_string_lossy());
        line.push(if needs_dash { OsString::from_iter(["-".into(), word]) } else { word });
        // Hydra also takes `-genv NAME=VALUE`.
        if values == 2
            && let Some((name, value)) = words.peek().and_then(|pair| pair.to_str()?.split_once('='))
        {
            line.extend([name.into(), value.into()]);
            words.next();
            values = 0;
        }
        line.extend(words.by_ref().take(values));
    }
    line.extend(words);
    line
}

/// Whether an option needs a second dash, and how many of the following words are its values.
fn classify(definition: &Command, word: &str) -> (bool, usize) {
    let values = |option: &Arg| option.get_num_args().map_or(0, |range| range.min_values());
    let (text, has_one_dash) = (word.trim_start_matches('-'), !word.starts_with("--"));
    let name = text.split('=').next().unwrap_or_default();
    let is_long = |option: &&Arg| {
        option.get_long() == Some(name) || option.get_all_aliases().is_some_and(|names| names.contains(&name))
    };
    if let Some(option) = definition.get_arguments().find(is_long) {
        return (has_one_dash && name.len() > 1, if name == text { values(option) } else { 0 });
    }
    // `-ln4` is short options. `-outptu` is a mistyped long one, not `-o utptu`: clap then suggests the nearest.
    for (at, letter) in text.char_indices().filter(|_| has_one_dash) {
        let is_short = |option: &&Arg| {
            option.get_short() == Some(letter)
                || option.get_all_short_aliases().is_some_and(|letters| letters.contains(&letter))
        };
        match (definition.get_arguments().find(is_short).map(values), &text[at + letter.len_utf8()..]) {
            (Some(values), "") => return (false, values),
            (Some(0), _) => {}
            (Some(_), rest) if !rest.starts_with(|c: char| c.is_ascii_lowercase()) => return (false, 0),
            _ => break,
        }
    }
    (has_one_dash && text.len() > 1, 0)
}

/// The programs of `A : B : C`, each with its own options.
pub(super) fn split_programs(options: &Ssirun) -> Result<Vec<ProgramArgs>, clap::Error> {
    let (mut programs, mut program) = (Vec::new(), options.first.clone());
    loop {
        let inner = 1..program.command.len() - 1;
        let Some(colon) = inner.into_iter().find(|at| program.command[*at] == ":" && !program.last_program)
        else {
            programs.push(program);
            return Ok(programs);
        };
        let rest = program.command.drain(colon..).skip(1).collect();
        programs.push(program);
        let usage = "ssirun [OPTIONS] PROGRAM [ARGS]... : [-n N] [-host LIST] [-wdir DIR] [-env NAME VALUE] PROGRAM [ARGS]...\n       \
                     ssirun [OPTIONS] -- PROGRAM [ARGS]...    (if ':' is an argument)";
        let definition =
            ProgramArgs::augment_args(Command::new("ssirun")).no_binary_name(true).override_usage(usage);
        program = ProgramArgs::from_arg_matches(&definition.try_get_matches_from(normalize(rest))?)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(line: &str) -> Result<Vec<(Option<u32>, String)>, clap::Error> {
        let words = normalize(line.split(' ').map(OsString::from).collect());
        let matches =
            Ssirun::augment_args(Command::new("ssirun")).no_binary_name(true).try_get_matches_from(words)?;
        let programs = split_programs(&Ssirun::from_arg_matches(&matches)?)?;
        Ok(programs
            .iter()
            .map(|program| (program.ranks, program.command.join(" ".as_ref()).into_string().unwrap()))
            .collect())
    }

    #[test]
    fn no_option_is_taken_for_the_program() {
        for options in [
            "-ln4",
            "-ln 4",
            "--ntasks=4 -genv A=1 -env B -x",
            "-hostfile hosts -n=4",
            "-mca btl ^tcp -np 4 -x A",
        ] {
            assert_eq!(
                parse(&format!("{options} a -n 1")).unwrap(),
                [(Some(4), "a -n 1".into())],
                "{options}"
            );
        }
        for (typo, hint) in [("-hostfiel", "--hostfile"), ("-outptu", "--output"), ("-N", "--nodes in srun")]
        {
            let error = parse(&format!("{typo} 2 a")).unwrap_err().to_string();
            assert!(error.contains(hint), "{error}");
        }
    }

    #[test]
    fn colons_separate_programs_until_two_dashes() {
        assert_eq!(
            parse("a x : -np 2 -- tr : y").unwrap(),
            [(None, "a x".into()), (Some(2), "tr : y".into())]
        );
        assert_eq!(parse("sh -c :").unwrap(), [(None, "sh -c :".into())]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn any_line_is_a_job_or_an_error(line in "(-|n|l|env|map-by|2|é|=|:| ){0,12}") {
            prop_assert!(parse(&line).iter().all(|programs| !programs.is_empty()));
        }
    }
}
