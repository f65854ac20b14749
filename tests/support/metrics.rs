//! Parses Prometheus' text format.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};

/// The samples of one scrape.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    samples: Vec<Sample>,
}

/// One line of a scrape.
#[derive(Debug, Clone)]
pub struct Sample {
    /// The metric's name, with a suffix such as `_total`.
    pub name: String,
    /// Its labels. Their values keep their escapes.
    pub labels: BTreeMap<String, String>,
    /// Its value.
    pub value: f64,
}

impl Metrics {
    /// Fails for a line that is neither a sample nor a comment.
    pub fn parse(text: &str) -> Result<Self> {
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let samples = lines.map(|line| parse_sample(line).with_context(|| format!("{line:?} is not a sample")));
        Ok(Self {
            samples: samples.collect::<Result<_>>()?,
        })
    }

    /// Returns all samples.
    pub fn samples(&self) -> &[Sample] {
        &self.samples
    }

    /// Returns the sum of the samples that match `name` or `name{label="value",…}`, whatever other labels they have.
    ///
    /// # Panics
    ///
    /// If `selector` has another form.
    pub fn get(&self, selector: &str) -> Option<f64> {
        let (name, labels) = parse_series(selector).unwrap_or_else(|| panic!("{selector:?} is not a selector"));
        let named = self.samples.iter().filter(|sample| sample.name == name);
        let matching = named.filter(|sample| labels.iter().all(|(key, value)| sample.labels.get(key) == Some(value)));
        matching.map(|sample| sample.value).reduce(|sum, value| sum + value)
    }

    /// Like [`Self::get`] for whole numbers. No sample is 0, since a series with labels appears with its first event.
    pub fn count(&self, selector: &str) -> u64 {
        self.get(selector).unwrap_or(0.0) as u64
    }
}

fn parse_sample(line: &str) -> Option<Sample> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = parse_series(series)?;
    Some(Sample {
        name: name.to_owned(),
        labels,
        value: value.parse().ok()?,
    })
}

fn parse_series(series: &str) -> Option<(&str, BTreeMap<String, String>)> {
    let (name, mut rest) = series.split_once('{').unwrap_or((series, "}"));
    let mut labels = BTreeMap::new();
    while rest != "}" {
        let (key, quoted) = rest.split_once("=\"")?;
        let end = closing_quote(quoted)?;
        labels.insert(key.to_owned(), quoted[..end].to_owned());
        rest = quoted[end + 1..].trim_start_matches(',');
    }
    (!name.contains(' ')).then_some((name, labels))
}

fn closing_quote(text: &str) -> Option<usize> {
    let mut at = 0;
    loop {
        match text.as_bytes().get(at)? {
            b'"' => return Some(at),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}
