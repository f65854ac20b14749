//! Statistics of repeated measurements.

use std::fmt;

/// Values of one figure, one per round.
#[derive(Debug, Clone, Default)]
pub(crate) struct Series(Vec<f64>);

impl Series {
    pub(crate) fn push(&mut self, value: f64) {
        self.0.push(value);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns 0 for an empty series.
    pub(crate) fn median(&self) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        match sorted.len() {
            0 => 0.0,
            n if n % 2 == 1 => sorted[n / 2],
            n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
        }
    }

    /// Returns 0 for an empty series.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let at = (sorted.len() as f64 * quantile) as usize;
        sorted
            .get(at.min(sorted.len().saturating_sub(1)))
            .copied()
            .unwrap_or(0.0)
    }

    /// Returns the ratio of the medians.
    pub(crate) fn ratio(&self, other: &Self) -> f64 {
        self.median() / other.median()
    }
}

impl FromIterator<f64> for Series {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}

/// Formats as `median (min-max)`.
impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let min = self.0.iter().copied().fold(f64::INFINITY, f64::min);
        let max = self.0.iter().copied().fold(0.0, f64::max);
        f.pad(&format!("{:.2} ({min:.2}-{max:.2})", self.median()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_quantile_and_ratio() {
        let of = |values: &[f64]| Series(values.to_vec());
        assert_eq!(of(&[9.0, 1.0, 2.0]).median(), 2.0);
        assert_eq!(of(&[4.0, 1.0, 2.0, 9.0]).median(), 3.0);
        assert_eq!(of(&[]).median(), 0.0);
        assert_eq!([of(&[1.0, 3.0, 2.0]).quantile(0.99), of(&[]).quantile(0.5)], [3.0, 0.0]);
        assert_eq!(of(&[1.0]).ratio(&of(&[4.0])), 0.25);
        assert_eq!(of(&[3.0, 1.0, 2.0]).to_string(), "2.00 (1.00-3.00)");
    }
}
