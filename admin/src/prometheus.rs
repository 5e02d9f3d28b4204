//! `/metrics`: the first screen as gauges, and the process's own metrics where they are recorded.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use handover::inspect::{Overview, Unanswered};
use handover::tasks::{Kind, TaskState};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};

use crate::Shared;
use crate::error::ApiError;

/// The recorder accumulates samples until its upkeep runs.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The upper bounds of the histograms' buckets. A step can take a millisecond or a day.
const BUCKET_SECONDS: [f64; 16] = [
    0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0, 7200.0,
    86400.0,
];
const RATIOS: [f64; 7] = [0.0, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0];

/// States that are exported at zero too, so that an alert or a graph has a series to read.
const STATES: [TaskState; 14] = {
    use TaskState::*;
    [
        Stored,
        Starting,
        Moving,
        Recovering,
        Running,
        Paused,
        Parked,
        Quarantined,
        Released,
        Superseded,
        Finished,
        Failed,
        Cancelled,
        Waiting,
    ]
};

pub(crate) type Render = Arc<dyn Fn() -> String + Send + Sync>;

/// The process already has a metrics recorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this process already has a metrics recorder: pass that recorder's `render` to `Admin::metrics`"
)]
#[non_exhaustive]
pub struct RecorderInstalled;

/// Installs a Prometheus recorder for the whole process, and returns the render function for
/// [`Admin::metrics`](crate::Admin::metrics). Call this function before the node starts. The
/// recorder takes a sample for every step, even if no client reads the metrics.
///
/// Any other recorder of the `metrics` facade, such as StatsD, also receives the node's metrics if
/// you install it before the start. `docs/reference/metrics.md` lists them.
///
/// # How moves are measured
///
/// - `handover_move_gap_seconds`: For `drain` (including rollbacks), from the task's stop until the
///   old node learns that it has resumed. For `released`, from the time that the new node learns of
///   the release. For `crash`, from the old node's last heartbeat or closed connection, which can
///   be one gossip interval too early.
/// - `handover_work_redone_ratio`: For `drain` and `released`, the old node reports it, and it is 0
///   unless a step was interrupted. For `crash`, it covers the time from the last checkpoint to the
///   last heartbeat (up to one gossip interval too much), and is 1 without a replicated checkpoint.
/// - `handover_overlap_seconds`: The losing node measures from the second copy's start, or if that
///   is unknown, only from the conflict's discovery.
///
/// # Why messages are dropped
///
/// | `why` of `handover_mail_dropped_total` | meaning |
/// |---|---|
/// | `full` | A mailbox or a queue was full, also in `try_publish`. |
/// | `unknown` | Nobody has the name, its receiver ended first, or a task did not keep a cast from a node of 0.5.0. |
/// | `refused` | The message had the wrong type, or was too large. |
/// | `expired` | Its caller had timed out. |
/// | `failed` | Its step or handler failed. |
/// | `link` | There was no connection. After a crash or a broken link, this counts the casts that may be lost. |
/// | `undecodable` | The message could not be decoded. |
///
/// # Why datagrams are rejected
///
/// `handover_gossip_rejected_total` has these values of `reason`:
///
/// - **Not authenticated:** `short` (too few bytes), `version` (unknown format), `key` (unknown
///   key), `seal` (the datagram is forged, corrupt, or from another cluster).
/// - **Stale:** `replayed` (repeated or too old), `own` (the datagram claims to come from this
///   process), `misdirected` (a reply meant for another process), `unverified` (the sender has not
///   yet acknowledged this node). A few `misdirected` and `unverified` datagrams are normal after a
///   restart.
/// - **Invalid:** `malformed`, `implausible` (a node's heartbeat counter or start time is too far
///   ahead), `advertised` (an address outside `advertised_within`), `limit` (the gossip lists too
///   many processes or entries).
/// - **Overload:** `rate` (the source exceeded its rate limit), `busy` (gossip is behind, and the
///   data will be resent).
///
/// # Errors
/// Fails if another recorder is already installed.
///
/// # Panics
/// Panics if called outside a Tokio runtime.
pub fn record_metrics() -> Result<impl Fn() -> String + Send + Sync + 'static, RecorderInstalled> {
    // Without buckets the exporter writes summaries, which cannot be added up across nodes.
    let ratio = Matcher::Full("handover_work_redone_ratio".to_owned());
    let recorder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Prefix("handover_".to_owned()), &BUCKET_SECONDS)
        .and_then(|builder| builder.set_buckets_for_metric(ratio, &RATIOS))
        .and_then(PrometheusBuilder::install_recorder)
        .map_err(|_| RecorderInstalled)?;
    let tidied = recorder.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            tidied.run_upkeep();
        }
    });
    Ok(move || recorder.render())
}

pub(crate) async fn text(State(shared): State<Arc<Shared>>) -> Result<Response, ApiError> {
    let mut text = gauges(&*shared.load.overview(&shared.node()?).await?);
    if let Some(render) = &shared.metrics {
        text.push_str(&shared.load.read(async { render() }).await?);
    }
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

/// A gauge's name without its prefix, its help, and its values by their labels.
type Gauge = (&'static str, &'static str, Vec<(String, u64)>);

fn cluster_gauges(overview: &Overview) -> [Gauge; 6] {
    let mut nodes =
        BTreeMap::from([("answers", 0), ("gone", 0), ("unanswered", 0), ("unlinked", 0)]);
    for node in &overview.nodes {
        let state = match (node.gone, node.unanswered) {
            (Some(_), _) => "gone",
            // Only the store knows this node, so no answer is expected.
            (None, Some(Unanswered::NoLink)) if node.revision.is_none() => "unlinked",
            (None, Some(_)) => "unanswered",
            (None, None) => "answers",
        };
        *nodes.entry(state).or_default() += 1;
    }
    let mut tasks = BTreeMap::from(STATES.map(|state| (state.as_str(), 0)));
    tasks.extend(overview.tasks.iter().map(|(state, count)| (state.as_str(), *count)));
    let by_state = |state: &str, count: usize| (format!("{{state=\"{state}\"}}"), count as u64);
    let plain = |value: u64| vec![(String::new(), value)];
    [
        (
            "needs_you",
            "Tasks and other problems that need an operator",
            plain(overview.needs_you as u64),
        ),
        (
            "tasks",
            "Tasks of the whole cluster",
            tasks.iter().map(|(s, n)| by_state(s, *n)).collect(),
        ),
        (
            "nodes",
            "Nodes, by whether they answer",
            nodes.iter().map(|(s, n)| by_state(s, *n)).collect(),
        ),
        (
            "run_twice_last_hour",
            "Times that two nodes ran a task, or held a lock, at once",
            plain(overview.last_hour.twice),
        ),
        ("crashes_last_hour", "Processes that died", plain(overview.last_hour.crashes)),
        (
            "backlog_unknown",
            "1 if the store or the queue does not answer",
            plain(overview.backlog_unknown.into()),
        ),
    ]
}

fn kind_gauges(overview: &Overview) -> [Gauge; 4] {
    let (mut tasks, mut backlog, mut oldest) = (Vec::new(), Vec::new(), Vec::new());
    // A false zero would make an autoscaler remove nodes while the store is unavailable.
    for (kind, of) in overview.kinds.iter().filter(|_| !overview.backlog_unknown) {
        let kind = kind_label(kind);
        let states = [
            ("waiting", of.waiting),
            ("running", of.running),
            ("sleeping", of.sleeping),
            ("held", of.held),
            ("paused", of.paused),
            ("parked", of.parked),
            ("failed", of.failed),
            ("finished", of.finished),
            ("cancelled", of.cancelled),
        ];
        tasks.extend(
            states.map(|(state, count)| (format!("{{{kind},state=\"{state}\"}}"), count as u64)),
        );
        backlog.push((format!("{{{kind}}}"), of.startable as u64));
        oldest.push((format!("{{{kind}}}"), of.oldest_wait_ms.unwrap_or(0) / 1000));
    }
    let mut paused: BTreeMap<_, _> = overview.kinds.keys().map(|kind| (kind, 0)).collect();
    paused.extend(overview.controls.paused_kinds.keys().map(|kind| (kind, 1)));
    let paused =
        paused.into_iter().map(|(kind, value)| (format!("{{{}}}", kind_label(kind)), value));
    [
        ("kind_tasks", "Tasks of the whole cluster, by kind and state", tasks),
        ("backlog", "Waiting tasks that more nodes would start now", backlog),
        ("oldest_wait_seconds", "How long the oldest waiting task has been due", oldest),
        ("kind_paused", "1 if the kind is paused", paused.collect()),
    ]
}

/// A kind has no control characters, so no line break needs escaping.
fn kind_label(kind: &Kind) -> String {
    format!("kind=\"{}\"", kind.as_str().replace('\\', r"\\").replace('"', "\\\""))
}

fn gauges(overview: &Overview) -> String {
    let mut text = String::new();
    for (name, help, samples) in cluster_gauges(overview).into_iter().chain(kind_gauges(overview)) {
        let name = format!("handover_cluster_{name}");
        // Writing to a string cannot fail.
        let _ = writeln!(text, "# HELP {name} {help}, as this node sees it.\n# TYPE {name} gauge");
        for (labels, value) in samples {
            let _ = writeln!(text, "{name}{labels} {value}");
        }
    }
    text
}
