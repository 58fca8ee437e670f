//! The column formats of `squeue`, `sinfo` and `sacct`.

use super::error::{Error, Problem};
use std::fmt::Write;

const WIDTH_MAX: usize = 10_000;
const NAMED_WIDTH: usize = 20;

/// One thing that a command can print of its rows.
#[derive(Debug)]
pub struct Field<T> {
    /// Its name, which users write in any letter case.
    pub name: &'static str,
    /// Its letter behind `%`; a space if it has none.
    pub letter: char,
    /// Its heading.
    pub title: &'static str,
    /// Its width in `sacct`, which is negative if it is aligned to the left.
    pub width: i32,
    /// Its text.
    pub value: fn(&T) -> String,
}

impl<T> Field<T> {
    /// A field of `squeue` or `sinfo`.
    pub const fn new(
        letter: char,
        name: &'static str,
        title: &'static str,
        value: fn(&T) -> String,
    ) -> Field<T> {
        Field { name, letter, title, width: 0, value }
    }

    /// A field of `sacct`.
    pub const fn sized(name: &'static str, width: i32, value: fn(&T) -> String) -> Field<T> {
        Field { name, letter: ' ', title: name, width, value }
    }

    /// The field with this letter.
    pub fn by_letter(fields: &[Field<T>], letter: char) -> Result<&Field<T>, Error> {
        let lettered = || fields.iter().filter(|field| field.letter != ' ');
        lettered().find(|field| field.letter == letter).ok_or_else(|| {
            let known = lettered().map(|field| format!("%{} ({})", field.letter, field.name));
            Problem::Field(known.collect()).at(format!("%{letter}"))
        })
    }

    /// The field with this name, or else the first whose name begins so.
    fn by_name<'a>(fields: &'a [Field<T>], name: &str) -> Result<&'a Field<T>, Error> {
        let begins = |field: &&Field<T>| {
            field.name.get(..name.len().max(1)).is_some_and(|own| own.eq_ignore_ascii_case(name))
        };
        let found = fields.iter().filter(begins).min_by_key(|field| field.name.len() != name.len());
        found.ok_or_else(|| Problem::Field(fields.iter().map(|field| field.name.into()).collect()).at(name))
    }
}

/// A field as a format shows it.
#[derive(Debug)]
pub struct Column<'a, T> {
    /// The field.
    pub field: &'a Field<T>,
    /// The text is cut or padded to this many characters, unless it is 0.
    pub width: usize,
    is_right: bool,
    /// The text that follows it.
    pub suffix: String,
}

/// The layout of a line.
#[derive(Debug)]
pub struct Format<'a, T> {
    prefix: String,
    /// The columns.
    pub columns: Vec<Column<'a, T>>,
    /// A text that is cut ends with `+`.
    marks_cuts: bool,
}

/// Reads `[.][WIDTH]`. Returns whether it has the dot, the width, and the rest of the text.
fn alignment(text: &str) -> Result<(bool, Option<usize>, &str), Error> {
    let bare = text.strip_prefix('.').unwrap_or(text);
    let (digits, rest) = bare.split_at(bare.bytes().take_while(u8::is_ascii_digit).count());
    match digits.parse().ok().filter(|width| *width <= WIDTH_MAX) {
        None if !digits.is_empty() => Err(Problem::Expected("a width of at most 10000").at(digits)),
        width => Ok((text.starts_with('.'), width, rest)),
    }
}

impl<'a, T> Format<'a, T> {
    /// Reads a format such as `%.18i %j|%T`.
    pub fn of_letters(text: &str, fields: &'a [Field<T>]) -> Result<Self, Error> {
        if text == "%all" {
            let all = Vec::from_iter(fields.iter().map(|field| format!("{}:", field.name)));
            return Format::of_names(&all.join("|,"), fields);
        }
        let mut parts = text.split('%');
        let mut format =
            Format { prefix: parts.next().unwrap_or("").into(), columns: Vec::new(), marks_cuts: false };
        while let Some(part) = parts.next() {
            if part.is_empty() {
                let text = format.columns.last_mut().map_or(&mut format.prefix, |last| &mut last.suffix);
                text.extend(["%", parts.next().unwrap_or("")]);
                continue;
            }
            let (is_right, width, rest) = alignment(part.strip_prefix('-').unwrap_or(part))?;
            let mut letters = rest.chars();
            let field = Field::by_letter(fields, letters.next().unwrap_or(' '))?;
            format.columns.push(Column {
                field,
                width: width.unwrap_or(0),
                is_right,
                suffix: letters.collect(),
            });
        }
        Ok(format)
    }

    /// Reads a format such as `JobID:.10,Name:|,State`.
    pub fn of_names(text: &str, fields: &'a [Field<T>]) -> Result<Self, Error> {
        let column = |entry: &str| {
            let (name, (is_right, width, suffix)) = match entry.split_once(':') {
                Some((name, layout)) => (name, alignment(layout)?),
                None => (entry, (false, Some(NAMED_WIDTH), "")),
            };
            Ok(Column {
                field: Field::by_name(fields, name.trim())?,
                width: width.unwrap_or(0),
                is_right,
                suffix: suffix.into(),
            })
        };
        let columns = text.split_terminator(',').map(column).collect::<Result<_, Error>>()?;
        Ok(Format { prefix: String::new(), columns, marks_cuts: false })
    }

    /// Reads a format of `sacct`, such as `JobID,State%20,NodeList%-30`.
    pub fn of_accounting(text: &str, fields: &'a [Field<T>]) -> Result<Self, Error> {
        let column = |entry: &str| {
            let (name, width) =
                entry.split_once('%').map_or((entry, None), |(name, width)| (name, Some(width)));
            let field = Field::by_name(fields, name)?;
            let width = width.map_or(Some(field.width), |width| width.parse().ok());
            let width = width.filter(|width| width.unsigned_abs() as usize <= WIDTH_MAX);
            let width = width.ok_or_else(|| Problem::Expected("a width of at most 10000").at(entry))?;
            Ok(Column {
                field,
                width: width.unsigned_abs() as usize,
                is_right: width > 0,
                suffix: " ".into(),
            })
        };
        let columns = text.split([',', ' ']).filter(|entry| !entry.is_empty()).map(column);
        Ok(Format {
            prefix: String::new(),
            columns: columns.collect::<Result<_, Error>>()?,
            marks_cuts: true,
        })
    }

    /// True if a column shows the field with this name.
    pub fn has(&self, name: &str) -> bool {
        self.columns.iter().any(|column| column.field.name == name)
    }

    /// Appends a line with the given text in each column.
    pub fn write_line(&self, out: &mut String, text: impl Fn(&Column<'a, T>) -> String) {
        *out += &self.prefix;
        for column in &self.columns {
            let (text, width) = (text(column), column.width);
            let _ = match width {
                0 => out.write_str(&text),
                _ if self.marks_cuts && text.chars().count() > width => write!(out, "{text:.*}+", width - 1),
                _ if column.is_right => write!(out, "{text:>width$.width$}"),
                _ => write!(out, "{text:<width$.width$}"),
            };
            *out += &column.suffix;
        }
        out.push('\n');
    }

    /// Appends the line of headings.
    pub fn write_header(&self, out: &mut String) {
        self.write_line(out, |column| {
            column
                .field
                .title
                .chars()
                .take(if column.width == 0 { usize::MAX } else { column.width })
                .collect()
        });
    }

    /// Appends the line of a row.
    pub fn write_row(&self, out: &mut String, row: &T) {
        self.write_line(out, |column| (column.field.value)(row));
    }
}
