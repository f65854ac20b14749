//! Traces the waits of readers, and the [use of fetched bytes](usage), on request.
//!
//! A recording holds each read that missed, and each step of each fetch. They are matched by chunk afterwards, because
//! a reader may wait for a request that it did not start. Without a recording the cost is one atomic load.

pub(crate) mod cause;
pub(crate) mod usage;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_rafs::{BlobId, Chunk};
use nydus_registry::http::Step;
use serde_json::{Value, json};

use usage::{Request, Usage};

/// Bounds the memory of a recording that is never stopped.
const CAPACITY: usize = 50_000;

pub(crate) static TRACE: Trace = Trace::new();

/// A step of a fetch. Where steps overlap, the wait is attributed to the first variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Activity {
    /// Decompression and verification.
    Decoding,
    Disk,
    Transfer,
    Token,
    Connection,
    FirstByte,
}

impl Activity {
    const ALL: [Self; 6] = [
        Self::Decoding,
        Self::Disk,
        Self::Transfer,
        Self::Token,
        Self::Connection,
        Self::FirstByte,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Decoding => "decoding",
            Self::Disk => "disk",
            Self::Transfer => "transfer",
            Self::Token => "token",
            Self::Connection => "connection",
            Self::FirstByte => "first byte",
        }
    }
}

impl From<Step> for Activity {
    fn from(step: Step) -> Self {
        match step {
            Step::Token => Self::Token,
            Step::Connection => Self::Connection,
            Step::FirstByte => Self::FirstByte,
            Step::Transfer => Self::Transfer,
        }
    }
}

/// A time interval for some chunks of a blob.
#[derive(Debug, Clone)]
struct Span {
    blob: BlobId,
    chunks: Range<usize>,
    from: Instant,
    to: Instant,
}

#[derive(Debug, Default)]
struct Log {
    began: Option<Instant>,
    waits: Vec<Span>,
    /// The flag is set for demand reads.
    work: Vec<(Activity, bool, Span)>,
    usage: Usage,
    /// Entries dropped because the log was full.
    lost: u64,
}

#[derive(Debug)]
pub(crate) struct Trace {
    on: AtomicBool,
    log: Mutex<Option<Log>>,
}

impl Trace {
    const fn new() -> Self {
        Self {
            on: AtomicBool::new(false),
            log: Mutex::new(None),
        }
    }

    /// Starts a new recording, or stops one and keeps it.
    pub(crate) fn record(&self, on: bool) {
        if on {
            *self.log() = Some(Log {
                began: Some(Instant::now()),
                ..Log::default()
            });
        }
        self.on.store(on, Ordering::Relaxed);
    }

    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    fn log(&self) -> MutexGuard<'_, Option<Log>> {
        lock(&self.log)
    }

    fn note(&self, into: impl FnOnce(&mut Log)) {
        if let Some(log) = &mut *self.log() {
            if log.waits.len() + log.work.len() < CAPACITY {
                into(log);
            } else {
                log.lost += 1;
            }
        }
    }

    fn note_usage(&self, into: impl FnOnce(&mut Usage)) {
        if self.is_on()
            && let Some(log) = &mut *self.log()
        {
            if log.usage.is_full() {
                log.lost += 1;
            } else {
                into(&mut log.usage);
            }
        }
    }

    /// Records a read of the bytes `plain`, which lie in `chunks`, whether it waits or not.
    pub(crate) fn record_read(&self, blob: &BlobId, chunks: &[Chunk], plain: &Range<u64>) {
        self.note_usage(|usage| usage.add_read(blob, chunks, plain));
    }

    pub(crate) fn record_request(&self, request: &Request<'_>) {
        self.note_usage(|usage| usage.add_request(request));
    }

    /// Records a wait from `from` until now.
    pub(crate) fn record_wait(&self, blob: &BlobId, chunks: Range<usize>, from: Instant) {
        if self.is_on() {
            let span = Span {
                blob: blob.clone(),
                chunks,
                from,
                to: Instant::now(),
            };
            self.note(|log| log.waits.push(span));
        }
    }

    pub(crate) fn record_work(
        &self,
        activity: Activity,
        demanded: bool,
        blob: &BlobId,
        chunks: Range<usize>,
        (from, to): (Instant, Instant),
    ) {
        if self.is_on() {
            let span = Span {
                blob: blob.clone(),
                chunks,
                from,
                to,
            };
            self.note(|log| log.work.push((activity, demanded, span)));
        }
    }

    /// Stops the recording and returns it as Chrome trace events, for Perfetto. `otherData` has the sums in
    /// milliseconds and in bytes.
    pub(crate) fn report(&self) -> Value {
        // While recording, reads take the same lock.
        self.record(false);
        let guard = self.log();
        let Some(log) = &*guard else {
            return json!({"traceEvents": [], "otherData": {"reads": 0}});
        };

        let began = log.began.unwrap_or_else(Instant::now);
        let mut events = Vec::new();
        let mut lanes = Lanes::default();
        let mut event = |name: &str, group: &'static str, span: &Span| {
            let lane = lanes.of(group, span.from, span.to);
            let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            events.push(json!({
                "name": name, "cat": group, "ph": "X", "pid": 1, "tid": lane,
                "ts": micros(span.from.saturating_duration_since(began)), "dur": micros(span.to - span.from),
                "args": {
                    "blob": span.blob.as_str(),
                    "chunks": format!("{}-{}", span.chunks.start, span.chunks.end.saturating_sub(1)),
                },
            }));
        };

        let mut waits: Vec<&Span> = log.waits.iter().collect();
        waits.sort_by_key(|span| span.from);
        for span in &waits {
            event("read", "reader", span);
        }
        let mut work: Vec<&(Activity, bool, Span)> = log.work.iter().collect();
        work.sort_by_key(|(_, _, span)| span.from);
        for (activity, demanded, span) in &work {
            event(
                activity.name(),
                if *demanded { "for readers" } else { "ahead of readers" },
                span,
            );
        }

        // The time that reads waited is split by activity. What no activity explains counts as `queue`.
        let mut sums: BTreeMap<&str, f64> = Activity::ALL.iter().map(|activity| (activity.name(), 0.0)).collect();
        let by_chunk = by_chunk(&log.work);
        let mut all = Duration::ZERO;
        for wait in &waits {
            all += wait.to - wait.from;
            for (what, time) in break_down(wait, &by_chunk) {
                *sums.entry(what.map_or("queue", Activity::name)).or_default() += time.as_secs_f64() * 1e3;
            }
        }

        let (sources, read_chunks) = log.usage.report();
        json!({
            "traceEvents": events, "displayTimeUnit": "ms",
            "otherData": {
                "reads": waits.len(), "waited": all.as_secs_f64() * 1e3, "for": sums, "lost": log.lost,
                "sources": sources, "read_chunks": read_chunks,
            },
        })
    }
}

type ByChunk<'l> = HashMap<(&'l BlobId, usize), Vec<(Activity, &'l Span)>>;

fn by_chunk(work: &[(Activity, bool, Span)]) -> ByChunk<'_> {
    let mut by_chunk = ByChunk::new();
    for (activity, _, span) in work {
        for at in span.chunks.clone() {
            by_chunk.entry((&span.blob, at)).or_default().push((*activity, span));
        }
    }
    by_chunk
}

/// Splits a wait by activity. `None` is time without any for its chunks.
fn break_down(wait: &Span, by_chunk: &ByChunk<'_>) -> Vec<(Option<Activity>, Duration)> {
    let work: Vec<(Activity, Instant, Instant)> = wait
        .chunks
        .clone()
        .filter_map(|at| by_chunk.get(&(&wait.blob, at)))
        .flatten()
        .map(|(activity, span)| (*activity, span.from.max(wait.from), span.to.min(wait.to)))
        .filter(|(_, from, to)| from < to)
        .collect();
    let mut times: Vec<Instant> = work.iter().flat_map(|(_, from, to)| [*from, *to]).collect();
    times.extend([wait.from, wait.to]);
    times.sort_unstable();
    times.dedup();
    let slices = times.windows(2).map(|slice| {
        let during = work.iter().filter(|(_, from, to)| *from <= slice[0] && *to >= slice[1]);
        (during.map(|(activity, ..)| *activity).min(), slice[1] - slice[0])
    });
    slices.collect()
}

/// Assigns overlapping spans to different rows.
#[derive(Debug, Default)]
struct Lanes(HashMap<&'static str, Vec<(usize, Instant)>>, usize);

impl Lanes {
    fn of(&mut self, group: &'static str, from: Instant, to: Instant) -> usize {
        let lanes = self.0.entry(group).or_default();
        if let Some((lane, free)) = lanes.iter_mut().find(|(_, free)| *free <= from) {
            *free = to;
            return *lane;
        }
        self.1 += 1;
        lanes.push((self.1, to));
        self.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_split_by_activity() {
        let trace = Trace::new();
        let blob: BlobId = "ab".repeat(32).parse().unwrap();
        let began = Instant::now();
        let at = |millis| began + Duration::from_millis(millis);
        trace.record_work(Activity::Disk, true, &blob, 0..1, (at(0), at(1)));
        assert_eq!(trace.report()["otherData"]["reads"], 0, "no recording had begun");

        trace.record(true);
        // A prefetch of four chunks, which the reader joins at 10 ms.
        trace.record_work(Activity::FirstByte, false, &blob, 4..8, (at(0), at(20)));
        trace.record_work(Activity::Connection, false, &blob, 4..8, (at(0), at(15)));
        trace.record_work(Activity::Transfer, false, &blob, 4..8, (at(20), at(50)));
        trace.record_work(Activity::Decoding, false, &blob, 5..6, (at(60), at(70)));
        trace.record_work(Activity::Decoding, false, &blob, 9..10, (at(50), at(60)));
        let span = Span {
            blob: blob.clone(),
            chunks: 5..6,
            from: at(10),
            to: at(75),
        };
        trace.note(|log| log.waits.push(span));
        trace.record(false);

        let report = trace.report();
        let sums_json = &report["otherData"]["for"];
        let sums = [
            "connection",
            "first byte",
            "transfer",
            "decoding",
            "queue",
            "disk",
            "token",
        ]
        .map(|name| sums_json[name].as_f64().unwrap().round() as u64);
        assert_eq!(sums, [5, 5, 30, 10, 15, 0, 0], "{sums_json}");
        assert_eq!(report["otherData"]["waited"].as_f64().unwrap().round() as u64, 65);
        let events = report["traceEvents"].as_array().unwrap();
        assert_eq!(events.len(), 6);
        assert_ne!(events[1]["tid"], events[2]["tid"], "what overlaps is drawn in two rows");
    }
}
