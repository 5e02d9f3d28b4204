//! [`run()`]: a service's life, from its variables to its exit code.

mod database;
mod exit;
mod front;
mod logging;
mod open_files;
mod settings;

use std::time::Duration;

use axum::Router;
use handover::errors::StartError;
use handover::signal::{Signals, term_or_int};
use handover::{DrainReport, Node, NodeBuilder, for_admin};
use tokio::time::{sleep, timeout};

use self::front::Front;
use self::settings::Settings;
use crate::systemd::{Notifier, NotifyError};
use crate::{Admin, record_metrics};

/// A start may continue this long after a stop signal, because a node that has met its peers should
/// say goodbye.
const START_GRACE: Duration = Duration::from_millis(500);

/// Starts the node, serves `app` until SIGTERM or SIGINT, hands the tasks over, and ends the
/// process.
///
/// ```no_run
/// # use axum::{Router, routing::get};
/// # async fn main_(import: impl handover::Task) {
/// let node = handover::Node::from_env("shop").task(import);
/// handover_admin::run(node, |node| Router::new().route("/", get("open")).with_state(node)).await
/// # }
/// ```
///
/// # Variables
///
/// [`Node::from_env`] lists the node's variables, and says how values may be written. With this
/// crate's feature `postgres`, `run` connects to `HANDOVER_DATABASE_URL`, unless the builder has a
/// store. It also reads these:
///
/// | variable | value | default |
/// |---|---|---|
/// | `HANDOVER_HTTP` | the address of `app` and the probes | `0.0.0.0:$PORT` if `PORT` is set, otherwise `127.0.0.1:8080` |
/// | `HANDOVER_CONSOLE` | the address of the [console](crate#routes), `/metrics` and the probes | `127.0.0.1:7070`; if that is taken, a free port, which is logged |
/// | `HANDOVER_READ_TOKEN`, `HANDOVER_CHANGE_TOKEN` | the console's [tokens](Admin) | none, so other hosts reach only the probes and the page's static files |
/// | `HANDOVER_REQUEST_GRACE` | how long open requests may take after the server stops accepting | 10 s |
/// | `RUST_LOG` | a level, and pairs of target and level, such as `warn,shop=debug` | `info`; `warn` if the value has only pairs |
///
/// # Probes
///
/// | route | answers 200 | use |
/// |---|---|---|
/// | `/ready` | while [`Node::is_ready`]. A 503 says why not. | readiness |
/// | `/next` | while [`Node::may_next_start`] | readiness, where nodes start one at a time |
/// | `/live` | during startup, and then while the node's own thread responds | liveness |
///
/// The probes take precedence over routes of `app` with these paths, and bypass its layers. Other
/// requests wait until the node has started, and carry `ConnectInfo<SocketAddr>`.
///
/// # Startup
///
/// `run` logs to standard output and records metrics, unless you have installed a subscriber or a
/// recorder. With your own recorder, `/metrics` has only the cluster's gauges. `run` raises the
/// soft limit of open files, and [notifies systemd](crate::systemd).
///
/// If a variable is bad, the database is away or the node cannot start, `run` prints the reason and
/// exits with 1. A stop signal during startup exits with 0.
///
/// # Shutdown
///
/// The node [drains](Node::drain_on). After the [accept delay](NodeBuilder::accept_delay), the
/// server stops accepting, and open requests finish. A repeated signal skips both waits. A lone
/// node has no accept delay if it serves only loopback. The console answers until the process exits
/// with [`DrainReport::code`]. No destructor runs.
///
/// | phase | default limit |
/// |---|---|
/// | The node becomes unready, and each task moves at the end of a step. | 25 s (`HANDOVER_DRAIN_BUDGET`) |
/// | Meanwhile, after the accept delay, open requests finish. | 10 s (`HANDOVER_REQUEST_GRACE`) |
/// | The node stays for [protected steps](handover::Task::uninterrupted_for), and then has its budget again. Only the console still answers. | the steps' own time |
/// | Unfinished steps are interrupted. Their new owners repeat them. | 3 s |
/// | The node tells its peers that it is leaving. | 1 s |
/// | A node with a data directory finishes its writes. | 10 s |
///
/// A startup error, or the names of lost tasks, also go to `/dev/termination-log` if that file
/// exists, so that `kubectl describe pod` shows them.
///
/// # Panics
/// Panics outside a Tokio runtime with I/O and timers enabled.
pub async fn run(node: NodeBuilder, app: impl FnOnce(Node) -> Router) -> ! {
    // Each listener gets every signal, so the drain also sees one that arrives during startup.
    let (stop, stop_starting) = (term_or_int(), term_or_int());
    logging::install();
    open_files::raise_limit();
    match Box::pin(start(node, app, stop_starting)).await {
        Ok(Some(service)) => exit::after_drain(&Box::pin(service.run_until(stop)).await),
        Ok(None) => exit::before_start(),
        Err(error) => exit::failed(&error),
    }
}

/// Why the service did not start.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Systemd(#[from] NotifyError),
}

struct Service {
    node: Node,
    http: Front,
    request_grace: Duration,
}

/// Returns `None` if a stop signal comes first.
async fn start(
    mut builder: NodeBuilder,
    app: impl FnOnce(Node) -> Router,
    stop: Signals,
) -> Result<Option<Service>, Failure> {
    let settings = Settings::read()?;
    let notifier = Notifier::from_env()?;
    let database = database::check(&mut builder)?;
    if !settings.http.address.ip().is_loopback() {
        for_admin::keep_accept_delay(&mut builder);
    }
    let http = Front::open(settings.http.bind().await?, "HTTP");
    let console = Front::open(settings.console.bind().await?, "the console");
    settings.tokens.warn_if_empty("HANDOVER_READ_TOKEN and HANDOVER_CHANGE_TOKEN");
    let metrics = record_metrics().ok();

    let mut stop = stop.into_future();
    let builder = tokio::select! {
        connected = database.connect(builder) => connected?,
        _ = &mut stop => return Ok(None),
    };
    let node = tokio::select! {
        started = builder.start() => started?,
        () = async { stop.await; sleep(START_GRACE).await } => return Ok(None),
    };

    if let Some(notifier) = notifier {
        notifier.spawn(&node);
    }
    let mut admin = Admin::new(&node);
    if let Some(render) = metrics {
        admin = admin.metrics(render);
    }
    console.serve(&node, admin.router_with(settings.tokens));
    http.serve(&node, app(node.clone()));
    Ok(Some(Service { node, http, request_grace: settings.request_grace }))
}

impl Service {
    async fn run_until(self, stop: Signals) -> DrainReport {
        let Self { node, http, request_grace } = self;
        let stop_accepting = node.stop_accepting();
        // A task of its own, so that open requests finish during a long drain.
        let requests = tokio::spawn(async move {
            stop_accepting.await;
            if timeout(request_grace, http.close()).await.is_err() {
                tracing::warn!(target: "handover::admin", "requests are still open after {request_grace:?}, and end with the process: raise HANDOVER_REQUEST_GRACE to wait longer");
            }
        });
        let drained = node.drain_on(stop).await;
        if drained.forced.is_none() {
            let repeated_signal = async {
                sleep(for_admin::DUPLICATE_SIGNAL_WINDOW.saturating_sub(drained.elapsed)).await;
                term_or_int().await
            };
            tokio::select! {
                _ = requests => {}
                _ = repeated_signal => {}
            }
        }
        if let Err(error) = node.leave().await {
            tracing::warn!(target: "handover::admin", "{error}");
        }
        // A task may have found another node since the drain ended.
        node.drain().await
    }
}
