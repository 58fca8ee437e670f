//! The options of qsub, from a directive or the command line.
//!
//! An option that is not implemented is ignored if it does not affect when, where or how often the job runs, and is refused otherwise.

use super::resources::count;
use super::{Script, ScriptErrorKind, expected};
use crate::array::Array;
use crate::job::{
    DEPENDENCIES_MAX, Dependency, DependencyCondition, Id, LABEL_BYTES_MAX, NAME_BYTES_MAX, TimeWarning,
};

/// Options that take no value.
const FLAGS: &str = "VhIXzfnx";
/// Stands for a comma in a quoted value while a directive is split into words.
const QUOTED_COMMA: char = '\0';

/// Hides the commas of `NAME='a,b'`, whose quotes will be removed.
fn protect_commas(line: &str) -> String {
    let (mut quote, mut previous) = (None::<(char, bool)>, ' ');
    let protect = |letter: char| {
        match quote {
            None if matches!(letter, '"' | '\'') && previous != '\\' => {
                quote = Some((letter, previous == '='))
            }
            Some((open, _)) if letter == open && previous != '\\' => quote = None,
            _ => {}
        }
        previous = letter;
        if letter == ',' && quote.is_some_and(|(_, is_value)| is_value) { QUOTED_COMMA } else { letter }
    };
    line.chars().map(protect).collect()
}

/// The entries of `-v`. A value in quotes may have commas, and so may any after a backslash.
fn variables(list: &str) -> Result<Vec<String>, ScriptErrorKind> {
    let (mut entries, mut entry, mut letters) = (Vec::new(), String::new(), list.chars().peekable());
    while let Some(letter) = letters.next() {
        match letter {
            ',' => entries.push(std::mem::take(&mut entry)),
            ' ' | '\t' if entry.is_empty() => {}
            '\\' if letters.peek() == Some(&',') => entry.extend(letters.next()),
            '"' | '\'' if entry.find('=').is_some_and(|at| at + 1 == entry.len()) => {
                entry.extend(std::iter::from_fn(|| letters.next_if(|next| *next != letter)));
                letters.next().ok_or(ScriptErrorKind::Quote)?;
            }
            _ => entry.push(letter),
        }
    }
    entries.push(entry);
    Ok(entries.iter().map(|entry| entry.replace(QUOTED_COMMA, ",")).collect())
}

/// As [`variables`], for the list of Slurm's `--export`.
pub fn exported(list: &str) -> Option<Vec<String>> {
    variables(list).ok()
}

/// Parses a dependency such as `afterok:1:2`. Torque's array conditions are synonyms of the plain ones.
fn dependencies(text: &str) -> Result<Vec<Dependency>, ScriptErrorKind> {
    let (kind, ids) =
        text.split_once(':').ok_or_else(|| expected(text, "a dependency such as afterok:12"))?;
    let name = if kind == "afterstartarray" { "after" } else { kind.strip_suffix("array").unwrap_or(kind) };
    let condition = DependencyCondition::ALL.into_iter().find(|condition| condition.name() == name);
    let condition = condition.ok_or_else(|| expected(kind, "after, afterok, afternotok or afterany"))?;
    let dependency = |id: &str| {
        let id: Id = id.parse().map_err(|_| expected(id, "a job id such as 12.ssi"))?;
        Ok(Dependency { condition: condition.into(), job: id.number.0, index: id.index() })
    };
    ids.split(':').map(dependency).collect()
}

/// Parses `[B:]SIGNAL[@SECONDS]`, as Slurm's `sbatch --signal` takes it.
pub fn time_warning(text: &str) -> Option<TimeWarning> {
    use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG, SIGUSR1, SIGUSR2, SIGXCPU};
    const NAMES: [&str; 9] = ["HUP", "INT", "QUIT", "USR1", "USR2", "ALRM", "TERM", "URG", "XCPU"];
    const NUMBERS: [i32; 9] = [SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM, SIGTERM, SIGURG, SIGXCPU];
    let text = text.to_ascii_uppercase();
    let (to_script, rest) = text.strip_prefix("B:").map_or((false, &text[..]), |rest| (true, rest));
    let (word, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    let is_meant =
        |(name, number): &(&str, i32)| word.trim_start_matches("SIG") == *name || word.parse() == Ok(*number);
    let (_, signal) = NAMES.into_iter().zip(NUMBERS).find(is_meant)?;
    Some(TimeWarning { signal, seconds: seconds.parse::<u32>().ok()?.into(), to_script })
}

impl Script<'_> {
    pub(super) fn directive(&mut self, options: &str) -> Result<(), ScriptErrorKind> {
        let mut words = shlex::split(&protect_commas(options)).ok_or(ScriptErrorKind::Quote)?.into_iter();
        while let Some(word) = words.next() {
            let mut letters = word.chars();
            let (Some('-'), Some(mut letter)) = (letters.next(), letters.next()) else {
                return Err(expected(&word, "an option such as -l"));
            };
            while FLAGS.contains(letter)
                && let Some(next) = letters.next()
            {
                self.apply(std::mem::replace(&mut letter, next), "")?;
            }
            let mut value = letters.as_str().to_owned();
            while value.is_empty() && !FLAGS.contains(letter) || value.ends_with(',') {
                value += &words.next().ok_or(ScriptErrorKind::NoValue(letter))?;
            }
            self.apply(letter, &if letter == 'v' { value } else { value.replace(QUOTED_COMMA, ",") })?;
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, letter: char, value: &str) -> Result<(), ScriptErrorKind> {
        match (letter, value) {
            ('N', _)
                if value.is_empty() || value.len() > NAME_BYTES_MAX || value.contains(char::is_control) =>
            {
                return Err(expected(value, "a printable name of at most 230 bytes"));
            }
            ('N', _) => self.job.name = value.into(),
            ('l', _) => value.split(',').try_for_each(|resource| self.resources(resource.trim()))?,
            ('o' | 'e', _) => {
                let on_host =
                    value.split_once(':').filter(|(host, path)| !host.contains('/') && path.starts_with('/'));
                self.outputs[usize::from(letter == 'e')] = on_host.map_or(value, |(_, path)| path).into();
            }
            ('j', "oe") => self.joined = Some(1),
            ('j', "eo") => self.joined = Some(0),
            ('j', "n") => self.joined = None,
            ('j', _) => return Err(expected(value, "oe, eo or n")),
            ('V', _) => self.exports_all = true,
            ('v', _) => self.variables.extend(variables(value)?),
            ('J' | 't', _) => {
                let array = Array::parse(value).ok_or_else(|| {
                    expected(value, "at most 50000 different indices, such as 1-100, 0-20:5 or 1,4,9%2")
                })?;
                (self.job.array, self.is_torque_array) = (Some(array), letter == 't');
            }
            ('W', _) => self.attributes(value)?,
            ('h', _) => self.job.user_hold = true,
            ('n', _) => self.job.exclusive = true,
            ('a', _) => {
                let begin = crate::clock::parse(value, crate::now());
                self.job.begin =
                    Some(begin.ok_or_else(|| expected(value, "a time as [[[[CC]YY]MM]DD]hhmm[.SS]"))?);
            }
            ('S', _) if value.is_empty() || value.contains(['@', ',']) => {
                return Err(expected(value, "one shell for all hosts"));
            }
            ('S', _) => self.shell = value.into(),
            ('d', _) => self.directory = Some(value.into()),
            ('q', _) if value.split_once('@').is_some_and(|(_, server)| server != "ssi") => {
                return Err(ScriptErrorKind::unsupported("server", value));
            }
            ('A', _) if value.len() > LABEL_BYTES_MAX || value.contains(char::is_control) => {
                return Err(expected(value, "a printable account of at most 64 bytes"));
            }
            ('A', _) => self.job.account = value.into(),
            ('r', "y" | "n") => (self.job.rerunnable, self.job.forbids_rerun) = (value == "y", value == "n"),
            ('r', _) => return Err(expected(value, "y or n")),
            // These ask for what happens anyway.
            ('f', _) | ('c' | 'm' | 'k', "n") | ('p', "0") => {}
            ('k', _) if value.contains('d') => {}
            ('k', _) => {
                self.ignore(&format!("-k {value}: output is written directly to the paths of -o and -e"))
            }
            ('P', _) => self.ignore(&format!("-P {value}: there are no projects; -A names an account")),
            ('z', _) => self.ignore("-z, which works only on the command line"),
            ('q', "batch" | "batch@ssi" | "@ssi") => {}
            ('q', _) => self.ignore(&format!("-q {value}: there is one queue, named batch")),
            ('m' | 'M', _) => self.ignore(&format!("-{letter} {value}: no mail is sent")),
            ('c' | 'R', _) => self.ignore(&format!("the unsupported option -{letter}")),
            _ => return Err(ScriptErrorKind::unsupported("option", format!("-{letter} {value}").trim_end())),
        }
        Ok(())
    }

    /// `-W`: an entry without a name continues the one before, as in `depend=afterok:1,afterany:2`.
    fn attributes(&mut self, list: &str) -> Result<(), ScriptErrorKind> {
        let mut name = "";
        for entry in list.split(',').map(str::trim) {
            let value;
            (name, value) = entry.split_once('=').unwrap_or((name, entry));
            let value = value.trim_matches(['"', '\'']);
            match name {
                "depend" => self.job.dependencies.extend(dependencies(value)?),
                "signal" => {
                    let warning = time_warning(value);
                    self.job.warning = Some(
                        warning.ok_or_else(|| expected(value, "a signal such as USR1@60 or B:TERM@300"))?,
                    );
                }
                "max_run_subjobs" => self.subjob_limit = Some(count(value)?),
                "group_list" if value.contains('@') || !entry.contains('=') => {
                    return Err(expected(list, "one group for all hosts"));
                }
                "group_list" => self.group = Some(value.into()),
                "umask" => {
                    let mask = u32::from_str_radix(value, 8).ok().filter(|mask| *mask <= 0o777);
                    self.umask = Some(mask.ok_or_else(|| expected(value, "an octal mask such as 022"))?);
                }
                "block" => {
                    let blocks = value.to_ascii_lowercase().parse();
                    self.blocks = blocks.map_err(|_| expected(value, "true or false"))?;
                }
                _ => return Err(ScriptErrorKind::unsupported("attribute", entry)),
            }
        }
        if self.job.dependencies.len() > DEPENDENCIES_MAX {
            return Err(expected(list, "at most 1000 dependencies"));
        }
        Ok(())
    }
}
