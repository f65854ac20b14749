//! Groups and slices byte ranges of a blob.

use std::ops::Range;

/// Unneeded stored bytes between two chunks of one request. For the start of a Python image this turns 305 requests
/// into 119, at 3.6 % more bytes.
pub(crate) const GAP: u64 = 16 << 10;

/// Groups items that are at most [`GAP`] apart. A group spans at most `max` bytes, unless a single item is larger.
pub(crate) fn group<T>(items: Vec<T>, stored: impl Fn(&T) -> Range<u64>, max: u64) -> Vec<Vec<T>> {
    group_with_gap(items, stored, max, GAP)
}

/// Groups items whose stored ranges are at most `gap` bytes apart, into spans of up to `max` bytes.
pub(crate) fn group_with_gap<T>(
    mut items: Vec<T>,
    stored: impl Fn(&T) -> Range<u64>,
    max: u64,
    gap: u64,
) -> Vec<Vec<T>> {
    items.sort_by_key(|item| stored(item).start);
    let mut groups: Vec<Vec<T>> = Vec::new();
    let mut span = 0..0;
    for item in items {
        let range = stored(&item);
        let union = span.start..range.end.max(span.end);

        // Chunks that were compressed together share one range, so they stay together even if it exceeds `max`.
        let fits = union.end - union.start <= max || (max > 0 && union == span);
        match groups.last_mut() {
            Some(group) if range.start <= span.end.saturating_add(gap) && fits => {
                span = union;
                group.push(item);
            }
            _ => {
                span = range;
                groups.push(vec![item]);
            }
        }
    }
    groups
}

/// Returns the smallest range that contains all `ranges`.
pub(crate) fn span(ranges: impl Iterator<Item = Range<u64>>) -> Range<u64> {
    ranges
        .reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
        .unwrap_or(0..0)
}

/// Sorts `ranges`, and joins those that touch.
pub(crate) fn merge(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Returns whether `range` shares a byte with one of the sorted, disjoint `ranges`.
pub(super) fn overlaps(ranges: &[Range<u64>], range: &Range<u64>) -> bool {
    ranges
        .get(ranges.partition_point(|other| other.end <= range.start))
        .is_some_and(|other| other.start < range.end)
}

/// Returns the part `wanted` of `bytes`, which begin at offset `start`, clamped to their end.
pub(crate) fn slice<'b>(bytes: &'b [u8], start: u64, wanted: &Range<u64>) -> &'b [u8] {
    let place = |at: u64| {
        usize::try_from(at.saturating_sub(start))
            .unwrap_or(usize::MAX)
            .min(bytes.len())
    };
    &bytes[place(wanted.start)..place(wanted.end)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grouped(items: &[Range<u64>], max: u64) -> Vec<Vec<Range<u64>>> {
        group(items.to_vec(), Clone::clone, max)
    }

    #[test]
    fn close_chunks_share_request() {
        let a = 0..1000;
        let b = 1000 + GAP..2000 + GAP;
        let c = 2001 + 2 * GAP..3000 + 2 * GAP;
        assert_eq!(
            grouped(&[c.clone(), a.clone(), b.clone()], 1 << 20),
            [vec![a, b], vec![c]]
        );
    }

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "a group of one chunk is meant")]
    fn groups_respect_size_limit() {
        assert_eq!(
            grouped(&[0..600, 600..1200, 1200..4000], 1200),
            [vec![0..600, 600..1200], vec![1200..4000]]
        );
        assert_eq!(grouped(&[0..600, 600..700], 0), [vec![0..600], vec![600..700]]);
    }

    #[test]
    fn batch_members_share_request() {
        assert_eq!(grouped(&[0..600, 0..600, 0..600], 0).len(), 3);
        assert_eq!(grouped(&[0..600, 0..600, 0..600], 600).len(), 1);
        assert_eq!(grouped(&[0..600, 0..600, 0..600], 100).len(), 1);
    }

    proptest! {
        #[test]
        fn groups_partition_chunks(
            starts in proptest::collection::vec((0u64..1 << 22, 1u64..1 << 18), 0..60), max in 0u64..1 << 20,
        ) {
            let items: Vec<_> = starts.into_iter().map(|(at, len)| at..at + len).collect();
            let groups = grouped(&items, max);
            for group in &groups {
                let span = span(group.iter().cloned());
                prop_assert!(group[0] == span || span.end - span.start <= max);
            }
            let mut all: Vec<_> = groups.into_iter().flatten().map(|r| (r.start, r.end)).collect();
            let mut want: Vec<_> = items.into_iter().map(|r| (r.start, r.end)).collect();
            all.sort_unstable();
            want.sort_unstable();
            prop_assert_eq!(all, want);
        }
    }
}
