//! Upstream's formats of a time, in UTC.

use std::time::SystemTime;

use jiff::Timestamp;

/// For log lines: `2026-07-20 10:00:00.123456 +00:00`.
pub(crate) fn for_log(time: SystemTime) -> String {
    format(time, "%F %T.%6f +00:00")
}

/// For the API's mount time: `2026-07-20 10:00:00.5 +00:00:00`.
pub(crate) fn for_api(time: SystemTime) -> String {
    format(time, "%F %T.%f +00:00:00")
}

/// For file names: `20260720-100000`.
pub(crate) fn for_file(time: SystemTime) -> String {
    format(time, "%Y%m%d-%H%M%S")
}

fn format(time: SystemTime, pattern: &str) -> String {
    // The kernel's clock ends in 2262, long before the years that `Timestamp` lacks.
    let time = Timestamp::try_from(time).unwrap_or(Timestamp::MAX);
    time.strftime(pattern).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn timestamps_match_formats() {
        for (seconds, nanos, text, micros, fraction) in [
            (0, 0, "1970-01-01 00:00:00", "000000", "0"),
            (784_111_777, 500_000_000, "1994-11-06 08:49:37", "500000", "5"),
            (1_709_164_800, 1, "2024-02-29 00:00:00", "000000", "000000001"),
            (1_735_689_599, 999_999_999, "2024-12-31 23:59:59", "999999", "999999999"),
        ] {
            let time = UNIX_EPOCH + Duration::new(seconds, nanos);
            assert_eq!(for_log(time), format!("{text}.{micros} +00:00"));
            assert_eq!(for_api(time), format!("{text}.{fraction} +00:00:00"));
            assert_eq!(for_file(time), text.replace(['-', ':'], "").replace(' ', "-"));
        }
    }
}
