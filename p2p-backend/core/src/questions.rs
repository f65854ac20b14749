//! Questions for a program of the node that may do more than the mirror. That program polls for them on the control
//! socket.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nydus_control::socket::providers::{POLL_LIMIT, RETRY_PAUSE};
use nydus_host::sync::lock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// The program takes a question within this time, also if it has just lost its connection.
const TAKE_TIMEOUT: Duration = RETRY_PAUSE.saturating_mul(2);

/// A question, and where to send the receiver of its answer.
type Waiting<Q, A> = (Q, oneshot::Sender<oneshot::Receiver<A>>);

#[derive(Debug)]
pub struct Questions<Q, A> {
    started: Instant,
    is_polled: AtomicBool,
    outbox: mpsc::UnboundedSender<Waiting<Q, A>>,
    waiting: tokio::sync::Mutex<mpsc::UnboundedReceiver<Waiting<Q, A>>>,
    /// The questions that were taken, by their IDs.
    taken: Mutex<HashMap<u64, oneshot::Sender<A>>>,
    next_id: AtomicU64,
}

impl<Q, A> Default for Questions<Q, A> {
    fn default() -> Self {
        let (outbox, waiting) = mpsc::unbounded_channel();
        Self {
            started: Instant::now(),
            is_polled: false.into(),
            outbox,
            waiting: waiting.into(),
            taken: Mutex::default(),
            next_id: AtomicU64::default(),
        }
    }
}

impl<Q, A> Questions<Q, A> {
    /// Whether any program has offered to answer.
    pub fn is_polled(&self) -> bool {
        self.is_polled.load(Ordering::Relaxed)
    }

    /// Waits for a question, and returns it with its ID.
    pub async fn next(&self) -> Option<(u64, Q)> {
        self.is_polled.store(true, Ordering::Relaxed);
        let take = async {
            loop {
                let (question, asker) = self.waiting.lock().await.recv().await?;
                let (sender, reply) = oneshot::channel();
                if asker.send(reply).is_ok() {
                    let id = self.next_id.fetch_add(1, Ordering::Relaxed);
                    let mut taken = lock(&self.taken);
                    taken.retain(|_, sender| !sender.is_closed());
                    taken.insert(id, sender);
                    return Some((id, question));
                }
            }
        };
        timeout(POLL_LIMIT, take).await.ok()?
    }

    pub fn answer(&self, id: u64, answer: A) {
        // Its request may have ended.
        drop(lock(&self.taken).remove(&id).map(|sender| sender.send(answer)));
    }

    /// Returns the receiver of the answer; none if no program takes the question.
    pub async fn ask(&self, question: Q) -> Option<oneshot::Receiver<A>> {
        let since = if self.is_polled() { Instant::now() } else { self.started };
        let deadline = Some(since + TAKE_TIMEOUT).filter(|deadline| *deadline > Instant::now())?;
        let (asker, taken) = oneshot::channel();
        self.outbox.send((question, asker)).ok()?;
        timeout_at(deadline, taken).await.ok()?.ok()
    }
}
