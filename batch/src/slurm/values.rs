//! Reads and writes Slurm's times, sizes and ids.

use super::error::Problem;
use crate::clock;
use crate::job::{Id, JobNumber, Subscript};

const DAY: u64 = 86_400;

fn number(text: &str) -> Option<u64> {
    text.parse::<u32>().ok().filter(|_| !text.starts_with('+')).map(u64::from)
}

/// Splits a text behind its leading digits.
fn split_unit(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// A number of nodes, tasks or CPUs.
pub fn count(text: &str) -> Result<u32, Problem> {
    let count = text.parse().ok().filter(|count| (1..=launcher::RANKS_MAX).contains(count));
    count.ok_or(Problem::Expected("a number from 1 to 65536"))
}

/// A time limit in seconds, rounded up to whole minutes; `None` for no limit.
pub fn time_limit(text: &str) -> Result<Option<u64>, Problem> {
    if ["unlimited", "infinite", "-1"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Ok(None);
    }
    let seconds = || {
        let (days, rest) = text.split_once('-').map_or((None, text), |(days, rest)| (Some(days), rest));
        let parts: Vec<u64> = rest.splitn(3, ':').map(number).collect::<Option<_>>()?;
        let units = &[3_600, 60, 1][usize::from(days.is_none() && parts.len() < 3)..];
        Some(
            days.map_or(Some(0), number)? * DAY
                + parts.iter().zip(units).map(|(part, unit)| part * unit).sum::<u64>(),
        )
    };
    let seconds =
        seconds().ok_or(Problem::Expected("minutes, MM:SS, HH:MM:SS, D-HH, D-HH:MM or D-HH:MM:SS"))?;
    Ok((seconds > 0).then(|| seconds.next_multiple_of(60)))
}

/// A length of time as `sacct` prints it: `00:05:00`, `1-12:00:00`.
pub fn long_duration(seconds: u64) -> String {
    let time = format!("{:02}:{:02}:{:02}", seconds % DAY / 3_600, seconds / 60 % 60, seconds % 60);
    if seconds < DAY { time } else { format!("{}-{time}", seconds / DAY) }
}

/// A length of time as `squeue` prints it: `5:00`, `1:30:00`, `1-12:00:00`.
pub fn duration(seconds: u64) -> String {
    let long = long_duration(seconds);
    let short = long.strip_prefix("00:").unwrap_or(&long);
    short.strip_prefix('0').unwrap_or(short).into()
}

/// A point in time. A time of day alone is the next such time if `is_ahead`, and otherwise today's.
pub fn instant(text: &str, now: u64, is_ahead: bool) -> Result<u64, Problem> {
    let date_of = |time| clock::format_iso(time)[..10].replace('-', "");
    let at = |date: &str, time: &str| match time.split(':').map(number).collect::<Option<Vec<_>>>()?[..] {
        [hour @ ..24, minute @ ..60] => clock::parse(&format!("{date}{hour:02}{minute:02}"), now),
        [hour @ ..24, minute @ ..60, second] => {
            clock::parse(&format!("{date}{hour:02}{minute:02}.{second:02}"), now)
        }
        _ => None,
    };
    let offset = |text: &str| {
        let (count, unit) = split_unit(text);
        let units = [("seconds", 1), ("minutes", 60), ("hours", 3_600), ("days", DAY), ("weeks", 7 * DAY)];
        Some(number(count)? * units.iter().find(|(name, _)| name.starts_with(unit))?.1)
    };
    let (today, text) = (date_of(now), text.to_ascii_lowercase());
    let day = if is_ahead { "" } else { &today };
    let parse = || match &text[..] {
        "now" => Some(now),
        "today" => at(&today, "0:0"),
        "tomorrow" => at(&date_of(at(&today, "12:0")? + DAY), "0:0"),
        "midnight" => at(day, "0:0"),
        "noon" => at(day, "12:0"),
        _ if text.starts_with("now+") => now.checked_add(offset(&text[4..])?),
        _ if text.starts_with("now-") => Some(now.saturating_sub(offset(&text[4..])?)),
        _ if !text.contains('-') => at(day, &text),
        _ => {
            let (date, time) = text.split_once('t').unwrap_or((&text, "0:0"));
            match date.split('-').map(number).collect::<Option<Vec<_>>>()?[..] {
                // East of Greenwich, that day begins before the clock does.
                [1970, 1, 1] => Some(0),
                [year @ 1970..10_000, month @ ..13, day @ ..32] => {
                    at(&format!("{year}{month:02}{day:02}"), time)
                }
                _ => None,
            }
        }
    };
    parse().ok_or(Problem::Expected("a time such as 16:00, 2027-01-20T12:30, now+1hour or tomorrow"))
}

/// A size in bytes, rounded up to whole MiB, which is also the default unit.
pub fn size(text: &str) -> Result<u64, Problem> {
    let (digits, unit) = split_unit(text);
    let shift = match &unit.to_ascii_uppercase()[..] {
        "K" | "KB" => Some(10),
        "" | "M" | "MB" => Some(20),
        "G" | "GB" => Some(30),
        "T" | "TB" => Some(40),
        _ => None,
    };
    let bytes = || number(digits)?.checked_mul(1 << shift?)?.checked_next_multiple_of(1 << 20);
    bytes().ok_or(Problem::Expected("a whole number of MiB, or a size such as 500M or 4G"))
}

/// A size as [`size`] reads it.
pub fn size_text(bytes: u64) -> String {
    match bytes.div_ceil(1 << 20) {
        0 => "0".into(),
        mib if mib.is_multiple_of(1_024) => format!("{}G", mib >> 10),
        mib => format!("{mib}M"),
    }
}

/// A job, `7`, or a subjob, `7_3`.
pub fn id(text: &str) -> Result<Id, Problem> {
    let parse = || {
        let (number, subscript) = match text.trim().split_once('_') {
            Some((number, "*")) => (number, Subscript::None),
            Some((number, index)) => (number, Subscript::Index(index.parse().ok()?)),
            None => (text.trim(), Subscript::None),
        };
        Some(Id { number: number.parse::<JobNumber>().ok()?, subscript })
    };
    parse().ok_or(Problem::Expected("a job id such as 7 or 7_3"))
}

/// An id as [`id`] reads it.
pub fn id_text(id: Id) -> String {
    id.index().map_or_else(|| id.number.0.to_string(), |index| format!("{}_{index}", id.number.0))
}
