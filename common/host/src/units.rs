//! Shares, sizes and durations, as configurations and messages write them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

/// A share of a file system, in hundredths of a percent. Written as `20%` or `12.5%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}%", f64::from(self.hundredths) / 100.0)]
pub struct Share {
    pub(crate) hundredths: u16,
    /// Tells the `min_free` of the default limits from the same share in a configuration.
    pub(crate) is_automatic: bool,
}

impl Share {
    pub(crate) const fn new(hundredths: u16) -> Self {
        Self {
            hundredths,
            is_automatic: false,
        }
    }

    /// Returns the share that `part` has of `whole`, and 100 % if it is more.
    pub(crate) fn nearest(part: u64, whole: u64) -> Self {
        let whole = u128::from(whole.max(1));
        let hundredths = (u128::from(part) * 10_000 + whole / 2) / whole;
        Self::new(hundredths.min(10_000) as u16)
    }

    /// Returns this share of `bytes`.
    pub fn of(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.hundredths) / 10_000) as u64
    }
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A bare number could mean bytes, a fraction or percent.
        let number = text.trim().strip_suffix('%').or((text.trim() == "0").then_some("0"));
        let share = number
            .and_then(|number| scale(number.trim(), 100))
            .filter(|share| *share <= 10_000);
        share
            .map(|share| Self::new(share as u16))
            .ok_or_else(|| format!("{text:?} is not a share from \"0%\" to \"100%\""))
    }
}

impl Serialize for Share {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Share {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse_scalar(from)
    }
}

/// Bytes. Written as a number, or with a unit such as `GiB`, `GB` or Kubernetes' `Gi` and `G`, in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let lower = text.trim().to_ascii_lowercase();
        let (number, unit) = lower.split_at(
            lower
                .find(|c: char| !c.is_ascii_digit() && c != '.')
                .unwrap_or(lower.len()),
        );
        let unit = unit.trim_start();
        let factor = match unit.strip_suffix('b').unwrap_or(unit).as_bytes() {
            [] => (!number.contains('.')).then_some(1),
            [prefix, rest @ ..] => (1..)
                .zip(b"kmgtp")
                .find(|(_, known)| *known == prefix)
                .and_then(|(power, _)| match rest {
                    [] => Some(1000_u64.pow(power)),
                    b"i" => Some(1024_u64.pow(power)),
                    _ => None,
                }),
        };
        let size = factor.and_then(|factor| scale(number, factor));
        size.map(Self)
            .ok_or_else(|| format!("{text:?} is not a size such as 512MiB or 20GiB"))
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.max(1).ilog2() / 10).min(5) {
            0 => f.pad(&format!("{} B", self.0)),
            power => {
                let unit = ["KiB", "MiB", "GiB", "TiB", "PiB"][power as usize - 1];
                f.pad(&format!("{:.1} {unit}", self.0 as f64 / (1_u64 << (10 * power)) as f64))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse_scalar(from)
    }
}

/// Deserializes a duration such as `500ms`, `10s` or `1h30m`.
pub fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    humantime::parse_duration(&text)
        .map_err(|_| de::Error::custom(format!("`{text}` is not a time such as 500ms, 10s, 2m or 1h30m")))
}

/// Deserializes a size, in all the spellings that `quota` takes.
pub fn size<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Size::deserialize(from).map(|Size(bytes)| bytes)
}

/// Parses a string, or the text of a number.
fn parse_scalar<'de, T: FromStr<Err = String>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    match Value::deserialize(from)? {
        Value::String(text) => text.parse(),
        other => other.to_string().parse(),
    }
    .map_err(de::Error::custom)
}

/// Multiplies a decimal number by `factor`, and rounds down.
fn scale(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    let digits: u128 = digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())??;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    u64::try_from(digits.checked_mul(factor.into())? / divisor).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn sizes_accept_common_spellings() {
        for text in ["1610612736", "1536MiB", "1.5GiB", "1.5 Gi", " 1536mib ", "1610612736B"] {
            assert_eq!(text.parse(), Ok(Size(3 * GIB / 2)), "{text}");
        }
        assert_eq!(
            ["20G", "20GB"].map(str::parse),
            [Ok(Size(20_000_000_000)), Ok(Size(20_000_000_000))]
        );
        for text in [
            "",
            "GiB",
            "-1",
            "1.5",
            "1.2.3GiB",
            "20%",
            "1,5GiB",
            "1GiBs",
            "99999999PiB",
            "２G",
        ] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
        assert_eq!(
            serde_json::from_str::<[Size; 2]>(r#"[0, "1Ki"]"#).unwrap(),
            [Size(0), Size(1024)]
        );
        assert_eq!(format!("{:>6}|{}", Size(0), Size(3 * GIB / 2)), "   0 B|1.5 GiB");
    }
}

#[cfg(test)]
mod deserializing {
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
