//! Sorts and prints the tables of `squeue` and `sinfo`.

use crate::Error;
use crate::cli::commands::{CommandResult, print_json};
use batch::slurm::format::{Field, Format};

#[derive(Debug, clap::Args)]
pub struct Listing {
    /// Print no headings.
    #[arg(short = 'h', long)]
    noheader: bool,
    /// The columns, each as %[.][WIDTH]LETTER; %all shows every field.
    #[arg(short = 'o', long, value_name = "FORMAT", allow_hyphen_values = true)]
    format: Option<String>,
    /// The columns, as a list of NAME[:[.][WIDTH][SUFFIX]].
    #[arg(short = 'O', long = "Format", value_name = "LIST")]
    named_format: Option<String>,
    /// Sort by the fields with these letters; a minus sign reverses the order.
    #[arg(short = 'S', long, value_name = "LIST", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Show more columns.
    #[arg(short, long)]
    pub long: bool,
    /// Print the columns as JSON, which is not Slurm's.
    #[arg(long)]
    json: bool,
    #[arg(short = 'a', long = "all", aliases = ["local", "noconvert", "only-job-state"], hide = true)]
    _all_partitions: bool,
    #[arg(short = 'M', long = "clusters", hide = true)]
    _clusters: Option<String>,
    /// Print help.
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Orders texts by their words, and then by their numbers, so that `9` precedes `10`, and `59:00` precedes `1:00:00`.
fn sort_key(text: &str) -> impl Ord + use<> {
    let runs = text.as_bytes().chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit());
    let units = if text.contains(':') { text.matches([':', '-']).count() } else { 0 };
    (units, Vec::from_iter(runs.map(|run| (String::from_utf8_lossy(run).parse::<u64>().ok(), run.to_vec()))))
}

/// Prints complete lines with one write.
pub fn print_lines(text: &str) -> CommandResult {
    text.strip_suffix('\n').map_or(Ok(()), |text| crate::say!("{text}")).map(|()| 0)
}

pub fn print_as_json<T>(format: &Format<'_, T>, rows: &[T]) -> CommandResult {
    let object = |row| {
        serde_json::Value::from_iter(
            format.columns.iter().map(|own| (own.field.name, (own.field.value)(row))),
        )
    };
    print_json(&rows.iter().map(object).collect())
}

impl Listing {
    /// The format of the options, or else that of the environment's `variable`, or else the default.
    pub fn format<'a, T>(
        &self,
        fields: &'a [Field<T>],
        variable: &str,
        default: &str,
    ) -> Result<Format<'a, T>, Error> {
        let letters = self.format.clone().or(std::env::var(variable).ok().filter(|_| !self.long));
        Ok(match &self.named_format {
            Some(names) => Format::of_names(names, fields)?,
            None => Format::of_letters(letters.as_deref().unwrap_or(default), fields)?,
        })
    }

    pub fn print<T>(&self, fields: &[Field<T>], format: &Format<'_, T>, mut rows: Vec<T>) -> CommandResult {
        for key in self.sort.iter().flat_map(|keys| keys.rsplit(',')) {
            let field = Field::by_letter(fields, key.trim_start_matches(['+', '-']).parse().unwrap_or('?'))?;
            match key.starts_with('-') {
                true => rows.sort_by_cached_key(|row| std::cmp::Reverse(sort_key(&(field.value)(row)))),
                false => rows.sort_by_cached_key(|row| sort_key(&(field.value)(row))),
            }
        }
        if self.json {
            return print_as_json(format, &rows);
        }
        let mut out = String::new();
        if !self.noheader {
            if self.long {
                out = batch::clock::format(batch::clock::now()) + "\n";
            }
            format.write_header(&mut out);
        }
        rows.iter().for_each(|row| format.write_row(&mut out, row));
        print_lines(&out)
    }
}
