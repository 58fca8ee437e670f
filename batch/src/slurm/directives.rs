//! Finds the `#SBATCH` lines of a script.

use super::error::{Error, Problem};
use crate::job::SUBMISSION_BYTES_MAX;
use std::io::Read;

/// A script, as plain Unix text.
#[derive(Debug, Default, PartialEq)]
pub struct BatchScript {
    /// The script's name in messages.
    pub file: String,
    /// The whole script.
    pub text: Vec<u8>,
    /// True if it has `#PBS` lines before its first command.
    pub has_pbs_directives: bool,
    /// The first line that looks like a directive, but that Slurm takes for a comment.
    pub stray_line: Option<usize>,
    /// The first line that has lost a carriage return, in a script that begins with a Unix line end.
    converted_line: Option<usize>,
    /// The number and the options of each `#SBATCH` line before the first command.
    lines: Vec<(usize, String)>,
}

impl BatchScript {
    /// Reads the script called `file`.
    pub fn read(file: &str, source: impl Read) -> Result<BatchScript, Error> {
        let mut bytes = Vec::new();
        let length = source.take(SUBMISSION_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
        if length.map_err(|error| Problem::Io(error).at(file))? > SUBMISSION_BYTES_MAX {
            return Err(Problem::TooLarge.at(file));
        }
        let mut script = BatchScript {
            file: file.into(),
            text: crate::script::normalize(&bytes),
            ..BatchScript::default()
        };
        if !bytes.contains(&0) {
            let first = bytes.split_inclusive(|byte| *byte == b'\n').position(|line| line.ends_with(b"\r\n"));
            script.converted_line = first.filter(|index| *index > 0).map(|index| index + 1);
        }
        let mut is_header = true;
        for (number, line) in (1..).zip(String::from_utf8_lossy(&script.text).replace('\u{a0}', " ").lines())
        {
            let trimmed = line.trim();
            is_header &= trimmed.is_empty() || trimmed.starts_with('#');
            script.has_pbs_directives |= is_header
                && trimmed.strip_prefix("#PBS").is_some_and(|rest| rest.starts_with([' ', '\t', '-']));
            match line.strip_prefix("#SBATCH") {
                Some(options) if is_header => script.lines.push((number, options.into())),
                _ if trimmed.to_ascii_uppercase().starts_with("#SBATCH -") => {
                    _ = script.stray_line.get_or_insert(number)
                }
                _ => {}
            }
        }
        Ok(script)
    }

    /// A shell can run such a script as it is, so its carriage returns may be data, as in a here-document.
    pub fn line_end_warning(&self) -> Option<String> {
        Some(format!(
            "{}, line {}: the job runs without the carriage returns at the ends of lines; if they are data, \
             put that in a file of its own",
            self.file, self.converted_line?
        ))
    }

    /// True if it has `#SBATCH` lines before its first command.
    pub fn has_directives(&self) -> bool {
        !self.lines.is_empty()
    }

    /// The place and the words of each directive.
    pub fn directives(&self) -> impl Iterator<Item = Result<(String, Vec<String>), Error>> {
        self.lines.iter().map(|(number, options)| {
            let place = format!("{}, line {number}", self.file);
            match shlex::split(options) {
                Some(words) if words.first().is_some_and(|word| word == "hetjob" || word == "packjob") => {
                    Err(Problem::Unsupported("there are no heterogeneous jobs; qsub takes unequal chunks")
                        .at(place))
                }
                Some(words) => Ok((place, words)),
                None => Err(Problem::Expected("closed quotes, and no backslash at the end").at(place)),
            }
        })
    }
}
