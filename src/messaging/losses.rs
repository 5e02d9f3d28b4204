//! Counts and logs the messages that a node drops or refuses.

use std::fmt::Display;
use std::time::Duration;

use metrics::counter;
use tokio::time::Instant;

use crate::error::one_line;
use crate::mutex::Mutex;

/// Each kind of loss is logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// A task that is busy enough to evict keys does so all the time.
const EVICTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a message was dropped or refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Link,
    Unknown,
    Undecodable,
    Full,
    Refused,
    Expired,
    Failed,
}

impl Loss {
    /// Raises the metric, without a log line.
    pub(crate) fn count(self, messages: usize) {
        let why = match self {
            Self::Link => "link",
            Self::Unknown => "unknown",
            Self::Undecodable => "undecodable",
            Self::Full => "full",
            Self::Refused => "refused",
            Self::Expired => "expired",
            Self::Failed => "failed",
        };
        counter!("handover_mail_dropped_total", "why" => why).increment(messages as u64);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// For each kind of loss: the time of the last log line, and the losses since then.
    messages: Mutex<[(Option<Instant>, usize); 7]>,
    evictions_logged_at: Mutex<Option<Instant>>,
}

impl Losses {
    /// Reports the loss of messages to or from `name`.
    pub(crate) fn report(&self, loss: Loss, name: &str, messages: usize, cause: impl Display) {
        loss.count(messages);
        let mut all = self.messages.lock();
        let (logged, unlogged) = &mut all[loss as usize];
        if logged.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            *unlogged += messages;
            return;
        }
        *logged = Some(Instant::now());
        let unsaid = std::mem::take(unlogged);
        drop(all);
        tracing::warn!(target: "handover::node", name, messages, unsaid, "a message was not delivered: {}", one_line(cause));
    }

    /// Reports that a task has forgotten the keys of calls before their time.
    pub(super) fn report_evicted_keys(&self, name: &str, keys: usize) {
        counter!("handover_keys_evicted_total").increment(keys as u64);
        let mut logged = self.evictions_logged_at.lock();
        if logged.is_none_or(|at| at.elapsed() >= EVICTION_LOG_INTERVAL) {
            *logged = Some(Instant::now());
            drop(logged);
            tracing::warn!(target: "handover::node", name, keys, "the task gets too many calls with a key to remember each for ten minutes, so a late repetition counts twice: repeat sooner, or spread the calls over more tasks");
        }
    }

    /// Logs the losses that no line has named yet. Call it when the node closes.
    pub(super) fn flush(&self) {
        let mut all = self.messages.lock();
        let messages: usize = all.iter_mut().map(|(_, unlogged)| std::mem::take(unlogged)).sum();
        drop(all);
        if messages > 0 {
            tracing::warn!(target: "handover::node", messages, "further messages were not delivered, for the reasons in earlier warnings");
        }
    }
}
