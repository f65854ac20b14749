//! Turns missing chunks into verified, cached ones. The callers decide what to fetch, and at which priority.
//!
//! No failure is cached: the next read of the same bytes asks the sources again.

mod counters;
mod delays;
mod error;
mod fetcher;
mod hedge;
mod intake;
mod layer;
mod ledger;
mod link;
mod ondemand;
mod queue;
mod recovery;
mod request;
mod reuse;
mod source;
mod stream;
mod table;
mod transfer;

pub(crate) use crate::trace::cause::Cause;
pub(crate) use counters::Counters;
pub(crate) use delays::{LATE_ANSWER, SLOW_ANSWER};
pub(crate) use error::ReadError;
pub(crate) use fetcher::{Fetcher, MIN_WORTH};
pub(crate) use ondemand::Ondemand;
pub(crate) use queue::{FetchPriority, MAX_REQUESTS, Permit, Waiting};
pub(crate) use request::{ChunkRef, ChunkRequest, coalesce, merge};
pub(crate) use reuse::Reuse;
pub(crate) use source::ChunkSource;
pub(crate) use table::Table;
pub(crate) use transfer::{FetchContext, blocking};
