//! Cron schedules, in the machine's time zone. Times are seconds since 1970.

use chrono::{DateTime, Datelike, Local, NaiveDate, TimeZone};
use croner::parser::{CronParser, Year};
use croner::{Cron, Weekday};
use std::time::SystemTime;

/// Dates and weekdays repeat after 28 years.
const CALENDAR_CYCLE_DAYS: usize = 28 * 366;
const DAY: i64 = 86_400;
/// The name and the values of each field.
const FIELDS: [(&str, &str); 6] = [
    ("second", "0-59"),
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of the month", "1-31"),
    ("month", "1-12 or jan-dec"),
    ("day of the week", "0-7 or sun-sat"),
];

/// A time zone's offset from UTC at a given time, in seconds.
type Zone = fn(i64) -> i64;

/// The first due time of a schedule after a given time.
pub type Calendar = fn(&str, u64) -> Option<u64>;

/// The wall clock.
pub fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn parse(schedule: &str) -> Result<Cron, String> {
    if !schedule.is_ascii() {
        return Err("it has characters outside ASCII".into());
    }
    let fields: Vec<&str> = schedule.split_whitespace().collect();
    if fields == ["@reboot"] {
        return Err("@reboot has no due time, and an ordinary service starts with the cluster".into());
    }
    // In crontab(5), either of the two day fields is enough only if neither begins with a star.
    let needs_both =
        matches!(fields[..], [.., day, _, weekday] if day.starts_with('*') || weekday.starts_with('*'));
    let parser = CronParser::builder().year(Year::Disallowed).sloppy_ranges(true).dom_and_dow(needs_both);
    let parser = parser.build();
    let cron = parser.parse(&in_standard_form(&fields)).map_err(|_| first_mistake(&parser, &fields))?;
    if is_ever_due(&cron) { Ok(cron) } else { Err("it is never due".into()) }
}

/// Names the field that the parser refuses, which its own errors do not.
fn first_mistake(parser: &CronParser, fields: &[&str]) -> String {
    if !matches!(fields.len(), 5 | 6) {
        return "it does not have five or six fields, and is not a name such as @daily".into();
    }
    let is_refused = |index: &usize| {
        let mut alone = vec!["*"; fields.len()];
        alone[*index] = fields[*index];
        parser.parse(&in_standard_form(&alone)).is_err()
    };
    let Some(index) = (0..fields.len()).find(is_refused) else {
        return "its fields do not fit together".into();
    };
    let (name, values) = FIELDS[index + FIELDS.len() - fields.len()];
    format!("the {name} {:?} is not a value, an ascending range, a step or a list of {values}", fields[index])
}

/// Rewrites the forms that stored schedules may have, and that the parser would refuse or read differently: `?` in any
/// field, empty entries of a list, and a step from a weekday, which goes on to Sunday.
fn in_standard_form(fields: &[&str]) -> String {
    let rewrite = |(index, field): (usize, &&str)| {
        let is_weekday = index + 1 == fields.len();
        let entries = field.split(',').filter(|entry| !entry.is_empty()).map(|entry| entry.replace('?', "*"));
        let entries = entries.map(|entry| match entry.split_once('/') {
            Some((from, step)) if is_weekday && !from.contains(['*', '-']) => format!("{from}-7/{step}"),
            _ => entry,
        });
        // A field that vanished would shift the others.
        entries.reduce(|list, entry| format!("{list},{entry}")).unwrap_or_else(|| (*field).to_owned())
    };
    fields.iter().enumerate().map(rewrite).collect::<Vec<_>>().join(" ")
}

/// Without this check, the search for a due time would go on to the year 5000, and in the worst case minute by minute.
fn is_ever_due(cron: &Cron) -> bool {
    let pattern = &cron.pattern;
    let matches = |day: NaiveDate| {
        let weekday = Weekday::from_days_from_sunday(day.weekday().num_days_from_sunday());
        pattern.month_match(day.month()).unwrap_or(false)
            && pattern.day_match(day.year(), day.month(), day.day(), weekday).unwrap_or(false)
    };
    (0..60).any(|second| pattern.second_match(second).unwrap_or(false))
        && (0..60).any(|minute| pattern.minute_match(minute).unwrap_or(false))
        && (0..24).any(|hour| pattern.hour_match(hour).unwrap_or(false))
        && NaiveDate::default().iter_days().take(CALENDAR_CYCLE_DAYS).any(matches)
}

fn local(seconds: u64) -> Option<DateTime<Local>> {
    Local.timestamp_opt(seconds.try_into().ok()?, 0).single()
}

/// Checks that a schedule is well-formed and ever due.
pub fn check(schedule: &str) -> Result<(), String> {
    parse(schedule).map(drop)
}

/// The [`Calendar`] of this machine.
pub fn next_due(schedule: &str, after: u64) -> Option<u64> {
    let zone =
        |time| Local.timestamp_opt(time, 0).single().map_or(0, |time| time.offset().local_minus_utc().into());
    next_due_in(zone, schedule, after.try_into().ok()?)?.try_into().ok()
}

/// As in cron(8), a fixed time of day is due once when the clock skips or repeats it. Other schedules follow the clock.
fn next_due_in(zone: Zone, schedule: &str, after: i64) -> Option<i64> {
    let (cron, mut from) = (parse(schedule).ok()?, after + 1);
    let is_fixed = match schedule.split_whitespace().collect::<Vec<_>>()[..] {
        [.., minute, hour, _, _, _] => !minute.starts_with('*') && !hour.starts_with('*'),
        _ => !schedule.trim().eq_ignore_ascii_case("@hourly"),
    };
    // Each turn searches one period with a constant offset.
    loop {
        let mut clock = from + zone(from);
        if let Some(change) = first_change(zone, from - DAY, from).filter(|_| is_fixed) {
            let reached = change + zone(change - 1);
            clock = if change == from { reached } else { clock.max(reached) };
        }
        let found = cron.find_next_occurrence(&DateTime::from_timestamp(clock, 0)?, true).ok()?;
        let due = (found.timestamp() - zone(from)).max(from);
        match first_change(zone, from, due) {
            Some(change) => from = change,
            None => return Some(due),
        }
    }
}

/// The first time up to `until` that has another offset than `from`. No zone changes twice in a day.
fn first_change(zone: Zone, mut from: i64, until: i64) -> Option<i64> {
    let offset = zone(from);
    let mut changed =
        (from..until).step_by(DAY as usize).chain([until]).find(|time| zone(*time) != offset)?;
    while changed - from > 1 {
        let middle = from + (changed - from) / 2;
        if zone(middle) == offset { from = middle } else { changed = middle }
    }
    Some(changed)
}

/// A time as people read it.
pub fn format(seconds: u64) -> String {
    local(seconds).map_or_else(String::new, |time| time.naive_local().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_is_due_after_the_given_time_or_refused() {
        assert_eq!(next_due("* * * * *", 1_800_000_000), Some(1_800_000_060));
        assert_eq!(next_due("*/2 * * * * *", 1_800_000_001), Some(1_800_000_002));
        assert_eq!([check("@daily"), check("0 0 29 2 *")], [Ok(()), Ok(())]);
        for bad in ["", "* * *", "61 * * * *", "0 0 30 2 *", "*/0 * * * *"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_refusal_names_the_field() {
        for (bad, start) in [
            ("60 * * * *", r#"the minute "60""#),
            ("60 * * * * *", r#"the second "60""#),
            ("0 22-2 * * *", r#"the hour "22-2""#),
            ("0 0 * * monday", r#"the day of the week "monday""#),
            ("@every 5m", "it does not have five or six fields"),
        ] {
            assert!(check(bad).unwrap_err().starts_with(start), "{:?}", check(bad));
        }
    }

    #[test]
    fn days_and_names_mean_what_they_do_in_a_crontab() {
        // Noon of Sunday, 27 December 2026.
        let next = |schedule| format(next_due(schedule, 1_798_372_800).unwrap());
        assert_eq!(next("0 9 */2 * 1"), "2027-01-11 09:00:00");
        assert_eq!(next("0 9 29 * 5"), "2026-12-29 09:00:00");
        assert_eq!(next("@midnight"), next("0 0 * * *"));
        assert!(check("@reboot").is_err());
    }

    #[test]
    fn the_loose_forms_of_stored_schedules_keep_their_times() {
        let times = |schedule| {
            let all = std::iter::successors(Some(1_800_000_000), |after| next_due(schedule, *after));
            all.take(12).collect::<Vec<_>>()
        };
        for (loose, plain) in [
            ("? 9 * * ?", "* 9 * * *"),
            ("5/20 * * * *", "5,25,45 * * * *"),
            ("0 ,9,,17, * * *", "0 9,17 * * *"),
            ("0 9 * * 5/2", "0 9 * * fri,sun"),
            ("0 9 * * mon/3", "0 9 * * 0,1,4"),
        ] {
            assert_eq!((times(loose), times(plain).len()), (times(plain), 12), "{loose}");
        }
        assert!(check("0 , 9 * * *").is_err() && check("0 0 9 * * * 2030").is_err());
    }

    #[test]
    fn summer_time_neither_pauses_nor_repeats_nor_skips_a_run() {
        // Berlin in 2027: 02:00 becomes 03:00, and 03:00 becomes 02:00.
        const SPRING: i64 = 1_806_195_600;
        const AUTUMN: i64 = 1_824_944_400;
        let zone: Zone = |time| if (SPRING..AUTUMN).contains(&time) { 7_200 } else { 3_600 };
        for (schedule, change, minutes) in [
            ("*/30 * * * *", AUTUMN, &[-60, -30, 0, 30, 60, 90][..]),
            ("@hourly", AUTUMN, &[-60, 0, 60, 120]),
            ("30 2 * * *", AUTUMN, &[-30, 1_470]),
            ("0 3 * * *", AUTUMN, &[60, 1_500]),
            ("15 * * * *", SPRING, &[-45, 15, 75]),
            ("30 2 * * *", SPRING, &[0, 1_410]),
            ("0 12 * * 0", SPRING, &[540]),
        ] {
            let times: Vec<i64> = minutes.iter().map(|minute| change + 60 * minute).collect();
            for after in
                (change - 3_600..times[times.len() - 1]).step_by(300).flat_map(|time| [time - 1, time])
            {
                let wanted = times.iter().copied().find(|time| *time > after);
                assert_eq!(next_due_in(zone, schedule, after), wanted, "{schedule} at {}", after - change);
            }
        }
    }

    #[test]
    fn no_text_makes_the_parser_panic() {
        let words = ["*", "0", "7", "31", "255", "-", "/", ",", "#", "L", "W", "?", "mon", "é", "@"];
        let mut random = base::Prng::new(1);
        for _ in 0..2_000 {
            let mut fields = ["*"; 5].map(String::from);
            let field = (0..=random.below(3)).map(|_| words[random.below(words.len() as u64) as usize]);
            let field = field.collect();
            fields[random.below(5) as usize] = field;
            let schedule = fields.join(" ");
            assert!(next_due(&schedule, 1_800_000_000).is_none_or(|due| due > 1_800_000_000));
        }
    }
}
