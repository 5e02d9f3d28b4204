//! The report of signals that a run has not read.

use crate::rules::ids::{Kind, Name};
use crate::rules::inbox::{MAX_INBOX_BYTES, MAX_SIGNAL_BYTES, MAX_SIGNALS, StoredSignal};

/// Whether an inbox with these unread signals may refuse the next one.
pub(crate) fn is_full<'a>(unread: impl IntoIterator<Item = &'a StoredSignal>) -> bool {
    let sizes = unread.into_iter().map(|signal| signal.value.len());
    let (count, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
    count >= MAX_SIGNALS || bytes + MAX_SIGNAL_BYTES > MAX_INBOX_BYTES
}

/// Logs and counts signals that were unread at the end of their run, and start no further run.
pub(crate) fn report_unread(task: &Name, kind: Option<&Kind>, signals: usize) {
    if signals == 0 {
        return;
    }
    let kind = kind.map(ToString::to_string).unwrap_or_default();
    tracing::warn!(target: "handover::task", name = ?task, kind, signals, "the run has ended with unread signals");
    metrics::counter!("handover_unread_signals_total", "kind" => kind).increment(signals as u64);
}
