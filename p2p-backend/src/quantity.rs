//! Parses durations and sizes in configuration files.

use std::time::Duration;

use nydus_host::space::Size;
use serde::{Deserialize, Deserializer};

/// Deserializes a duration such as `500ms`, `10s` or `1h30m`.
pub(crate) fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    humantime::parse_duration(&text)
        .map_err(|_| serde::de::Error::custom(format!("`{text}` is not a time such as 500ms, 10s, 2m or 1h30m")))
}

/// Deserializes a size, in all the spellings that `quota` takes.
pub(crate) fn size<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Size::deserialize(from).map(|Size(bytes)| bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::de::value::{Error, StrDeserializer};

    use super::*;

    fn parse(text: &str) -> Result<Duration, Error> {
        duration(StrDeserializer::new(text))
    }

    #[test]
    fn durations_accept_hours_and_days() {
        for (text, seconds) in [("1h", 3600), ("1h30m", 5400), ("7d", 604_800)] {
            assert_eq!(parse(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["", "10", "s", "-1s", ".5s", "soon", "18446744073709551615m"] {
            assert!(parse(text).unwrap_err().to_string().contains("such as 500ms"), "{text}");
        }
    }

    proptest! {
        #[test]
        fn released_sizes_keep_their_value(
            number in prop_oneof![0..100_u64, any::<u64>()],
            (unit, factor) in prop::sample::select(vec![
                ("", 1), ("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40),
                ("kB", 1_000), ("MB", 1_000_000), ("GB", 1_000_000_000), ("TB", 1_000_000_000_000),
            ]),
            (zeros, inner, trailing) in ("0{0,50}", r"\s{0,2}", r"\s{0,2}"),
        ) {
            prop_assert_eq!(size(StrDeserializer::<Error>::new(&format!("{zeros}{number}{inner}{unit}{trailing}"))).ok(), number.checked_mul(factor));
        }

        #[test]
        fn released_durations_keep_their_value(
            number in prop_oneof![0..100_u64, 0..1_u64 << 32],
            (unit, millis) in prop::sample::select(vec![("ms", 1), ("s", 1000), ("m", 60_000)]),
            (zeros, inner, trailing) in ("0{0,30}", r"\s{0,2}", r"\s{0,2}"),
        ) {
            let text = format!("{zeros}{number}{inner}{unit}{trailing}");
            prop_assert_eq!(parse(&text), Ok(Duration::from_millis(number * millis)));
        }
    }
}
