//! Cron schedules, in the machine's time zone. Times are seconds since 1970.

use chrono::{DateTime, Datelike, Local, NaiveDate, TimeZone};
use croner::Cron;
use std::time::SystemTime;

/// Dates and weekdays repeat after 28 years.
const CALENDAR_CYCLE_DAYS: usize = 28 * 366;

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
    let mut cron = match fields[..] {
        ["@reboot"] => {
            return Err("@reboot has no due time, and an ordinary service starts with the cluster".into());
        }
        ["@midnight"] => Cron::new("@daily"),
        _ => Cron::new(schedule),
    };
    // In crontab(5), either of the two day fields is enough only if neither begins with a star.
    if matches!(fields[..], [.., day, _, weekday] if day.starts_with('*') || weekday.starts_with('*')) {
        cron.with_dom_and_dow();
    }
    let cron = cron.with_seconds_optional().parse();
    let cron = cron.map_err(|error| error.to_string().trim_end_matches('.').to_owned())?;
    if is_ever_due(&cron) { Ok(cron) } else { Err("it is never due".into()) }
}

/// Without this check, the search for a due time would go on to the year 5000, and in the worst case minute by minute.
fn is_ever_due(cron: &Cron) -> bool {
    let pattern = &cron.pattern;
    let matches = |day: NaiveDate| {
        pattern.month_match(day.month()).unwrap_or(false)
            && pattern.day_match(day.year(), day.month(), day.day()).unwrap_or(false)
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
    let cron = parse(schedule).ok()?;
    // While the clock repeats an hour, the next local time can lie in the past.
    let times = cron.iter_after(local(after)?).filter_map(|time| u64::try_from(time.timestamp()).ok());
    times.take(3_601).find(|time| *time > after)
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
    fn days_and_names_mean_what_they_do_in_a_crontab() {
        // Noon of Sunday, 27 December 2026.
        let next = |schedule| format(next_due(schedule, 1_798_372_800).unwrap());
        assert_eq!(next("0 9 */2 * 1"), "2027-01-11 09:00:00");
        assert_eq!(next("0 9 29 * 5"), "2026-12-29 09:00:00");
        assert_eq!(next("@midnight"), next("0 0 * * *"));
        assert!(check("@reboot").is_err());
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
