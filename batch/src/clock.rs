//! Times as PBS reads and prints them, in the local time zone. All numbers are seconds since 1970.
#![allow(unsafe_code)]

use std::ffi::CStr;

/// The present time.
pub fn now() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn local(seconds: u64) -> libc::tm {
    let seconds = libc::time_t::try_from(seconds).unwrap_or(libc::time_t::MAX);
    // SAFETY: zero is valid for each field of `tm`, and both pointers are valid during the call.
    unsafe {
        let mut time = std::mem::zeroed();
        libc::localtime_r(&raw const seconds, &raw mut time);
        time
    }
}

/// Converts a local time to seconds since 1970; `None` if there is no such date.
fn seconds(mut time: libc::tm) -> Option<u64> {
    let day = (time.tm_mon, time.tm_mday);
    time.tm_isdst = -1;
    // SAFETY: the pointer is valid during the call.
    let seconds = unsafe { libc::mktime(&raw mut time) };
    u64::try_from(seconds).ok().filter(|_| day == (time.tm_mon, time.tm_mday))
}

/// As ctime(3): `Sat Jan  2 15:04:05 2027`.
pub fn format(seconds: u64) -> String {
    let (time, mut text) = (local(seconds), [0u8; 64]);
    // SAFETY: strftime writes at most as many bytes as it is told.
    unsafe {
        libc::strftime(text.as_mut_ptr().cast(), text.len(), c"%a %b %e %T %Y".as_ptr(), &raw const time)
    };
    CStr::from_bytes_until_nul(&text).unwrap_or_default().to_string_lossy().into_owned()
}

/// As Slurm prints times: `2027-01-02T15:04:05`.
pub fn format_iso(seconds: u64) -> String {
    let libc::tm { tm_year, tm_mon, tm_mday, tm_hour, tm_min, tm_sec, .. } = local(seconds);
    format!(
        "{}-{:02}-{tm_mday:02}T{tm_hour:02}:{tm_min:02}:{tm_sec:02}",
        i64::from(tm_year) + 1900,
        tm_mon + 1
    )
}

/// Reads `[[[[CC]YY]MM]DD]hhmm[.SS]`. Without a year it is the next such time.
pub(crate) fn parse(text: &str, now: u64) -> Option<u64> {
    let (digits, second) = text.split_once('.').unwrap_or((text, "00"));
    let is_well_formed = matches!(digits.len(), 4 | 6 | 8 | 10 | 12) && second.len() == 2;
    if !is_well_formed || !digits.bytes().chain(second.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let pair = |from_end: usize| digits[digits.len().checked_sub(2 * from_end)?..][..2].parse::<i32>().ok();
    let (today, second) = (local(now), second.parse().ok().filter(|second| *second < 60)?);
    let (minute, hour) = (pair(1).filter(|minute| *minute < 60)?, pair(2).filter(|hour| *hour < 24)?);
    let at = |tm_year, tm_mon, tm_mday| {
        seconds(libc::tm { tm_year, tm_mon, tm_mday, tm_hour: hour, tm_min: minute, tm_sec: second, ..today })
    };
    let is_ahead = |time: &u64| *time >= now;
    match (pair(5), pair(4), pair(3)) {
        (Some(year), Some(month), Some(day)) => at(pair(6).unwrap_or(20) * 100 + year - 1900, month - 1, day),
        (_, Some(month), Some(day)) => {
            (0..9).filter_map(|years| at(today.tm_year + years, month - 1, day)).find(is_ahead)
        }
        (_, _, Some(day)) => (today.tm_mon..today.tm_mon + 3)
            .filter_map(|month| at(today.tm_year + month / 12, month % 12, day))
            .find(is_ahead),
        // Step by half days, since a day may have 23 or 25 hours.
        _ => (0..4)
            .map(|halves| local(now + halves * 43_200))
            .filter_map(|day| at(day.tm_year, day.tm_mon, day.tm_mday))
            .find(is_ahead),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_out_is_the_next_that_fits() {
        let now = parse("202701311200", 0).unwrap();
        for (text, wanted) in [
            ("1300.05", "Sun Jan 31 13:00:05 2027"),
            ("1100", "Mon Feb  1 11:00:00 2027"),
            ("301100", "Tue Mar 30 11:00:00 2027"),
            ("01021100", "Sun Jan  2 11:00:00 2028"),
            ("2601021100", "Fri Jan  2 11:00:00 2026"),
        ] {
            assert_eq!(format(parse(text, now).unwrap()), wanted);
        }
        for bad in ["", "130", "2460", "12:00", "02301200", "1200.6", "é200"] {
            assert_eq!(parse(bad, now), None, "{bad}");
        }
    }
}
