//! Parses the command lines of `sbatch`, `salloc` and `srun`, and `#SBATCH` lines, by the table of their options.

use crate::Error;
use batch::slurm::table::{Argument, BATCH, Definition, OPTIONS, RUN, Treatment};
use batch::slurm::{BatchScript, Options, Problem};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use std::ffi::OsString;

/// The hidden flag with which a lone `srun` calls itself in its new job.
pub const IN_NEW_JOB: &str = "this-job-is-new";
/// The hidden flag with which `srun` calls itself on its job's first node, to hold its CPUs.
pub const AS_PROXY: &str = "this-is-a-proxy";
const WORDS: &str = "words";
/// clap reads `-K1` as `-K -1`, so these values are flags.
const DIGITS: [&str; 2] = ["0", "1"];

/// The long name and the value of an option.
pub type Given = (&'static str, String);

#[derive(Debug, thiserror::Error)]
#[error("{place}: {message}; `sbatch --help` lists the options")]
struct BadDirective {
    place: String,
    message: String,
}

/// The command line of the command with this bit of [`Definition::commands`].
#[derive(Debug)]
pub struct Arguments<const COMMAND: u8> {
    /// The options, in their order.
    pub given: Vec<Given>,
    /// The script or program, and its arguments.
    pub words: Vec<OsString>,
    pub is_in_new_job: bool,
    pub is_proxy: bool,
}

fn definitions(command: u8) -> impl Iterator<Item = &'static Definition> {
    OPTIONS.iter().filter(move |option| option.commands & command != 0)
}

fn argument(option: &Definition) -> Arg {
    let arg =
        Arg::new(option.name).long(option.name).short(option.letter.chars().next()).action(ArgAction::Set);
    let arg = match option.argument {
        Argument::Flag => arg.num_args(0).default_missing_value(""),
        Argument::Value(name) => arg.value_name(name).allow_hyphen_values(true),
        Argument::Optional(name) => {
            arg.value_name(name).num_args(0..=1).require_equals(true).default_missing_value("")
        }
    };
    if let Treatment::Honoured(help) = option.treatment { arg.help(help) } else { arg.hide(true) }
}

impl<const COMMAND: u8> Args for Arguments<COMMAND> {
    fn augment_args(command: Command) -> Command {
        // Deferred, so that the other commands of `ssi` do not spend time on these many options.
        command.infer_long_args(true).args_override_self(true).defer(|command| {
            let (name, help) = match COMMAND {
                BATCH => ("SCRIPT", "The script and its arguments [default: standard input]"),
                _ => ("PROGRAM", "The program and its arguments"),
            };
            let words = Arg::new(WORDS).value_name(name).help(help).required(COMMAND == RUN);
            let flag = |name: &'static str| Arg::new(name).action(ArgAction::SetTrue).hide(true);
            let digits =
                DIGITS.map(|digit| flag(digit).short(digit.chars().next()).requires("kill-on-bad-exit"));
            command
                .args(definitions(COMMAND).map(argument))
                .args(
                    digits
                        .into_iter()
                        .chain([IN_NEW_JOB, AS_PROXY].map(|name| flag(name).long(name)))
                        .filter(|_| COMMAND == RUN),
                )
                .arg(words.num_args(1..).trailing_var_arg(true).value_parser(clap::value_parser!(OsString)))
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const COMMAND: u8> FromArgMatches for Arguments<COMMAND> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let value =
            |option: &Definition| Some((option.name, matches.get_one::<String>(option.name)?.clone()));
        let has = |flag: &str| COMMAND == RUN && matches.get_flag(flag);
        let mut given = Vec::from_iter(definitions(COMMAND).filter_map(value));
        given.sort_by_key(|(name, _)| matches.index_of(name));
        given.extend(
            DIGITS.into_iter().filter(|digit| has(digit)).map(|digit| ("kill-on-bad-exit", digit.into())),
        );
        let words = matches.get_many::<OsString>(WORDS).into_iter().flatten().cloned().collect();
        Ok(Arguments { given, words, is_in_new_job: has(IN_NEW_JOB), is_proxy: has(AS_PROXY) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

/// An option as a word of a command line.
pub fn word((name, value): &Given) -> String {
    let needs_value =
        OPTIONS.iter().any(|own| own.name == *name && matches!(own.argument, Argument::Value(_)));
    if value.is_empty() && !needs_value { format!("--{name}") } else { format!("--{name}={value}") }
}

pub fn apply(options: &mut Options, origin: &str, given: &[Given]) -> Result<(), Error> {
    Ok(given.iter().try_for_each(|(name, value)| options.set(origin, name, value))?)
}

/// Applies the variables that are set among these pairs of a variable and its option.
pub fn apply_variables(
    options: &mut Options,
    pairs: impl IntoIterator<Item = (impl AsRef<str>, &'static str)>,
) -> Result<(), Error> {
    for (variable, name) in pairs {
        let is_flag = || OPTIONS.iter().any(|own| own.name == name && matches!(own.argument, Argument::Flag));
        match std::env::var(variable.as_ref()).as_deref() {
            Ok("") | Err(_) => {}
            Ok("0" | "no") if is_flag() => {}
            Ok(value) => options.set(variable.as_ref(), name, value)?,
        }
    }
    Ok(())
}

/// The variables with this prefix that stand for options of `command`, for [`apply_variables`].
pub fn variables(prefix: &str, command: u8) -> impl Iterator<Item = (String, &'static str)> {
    definitions(command)
        .filter_map(move |option| Some((format!("{prefix}{}", option.variable()?), option.name)))
}

/// Applies the script's `#SBATCH` lines.
pub fn apply_directives(options: &mut Options, script: &BatchScript) -> Result<(), Error> {
    let mut parser = Arguments::<BATCH>::augment_args(Command::new("#SBATCH"))
        .no_binary_name(true)
        .disable_help_flag(true);
    for directive in script.directives() {
        let (place, words) = directive?;
        match parser
            .try_get_matches_from_mut(words)
            .and_then(|matches| Arguments::<BATCH>::from_arg_matches(&matches))
        {
            Ok(Arguments { given, words, .. }) if words.is_empty() => apply(options, &place, &given)?,
            Ok(Arguments { words, .. }) => {
                let problem = Problem::Expected(
                    "an option such as --time=10, with plain hyphens and any spaces in quotes",
                );
                return Err(problem.at(format!("{place}: {:?}", words[0])).into());
            }
            Err(error) => {
                let message =
                    error.to_string().lines().next().unwrap_or("").trim_start_matches("error: ").into();
                return Err(Error::Command(BadDirective { place, message }.into()));
            }
        }
    }
    Ok(())
}
