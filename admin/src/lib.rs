//! An axum router for inspecting and controlling a [handover] cluster. The router serves a JSON
//! API, an event stream, Prometheus metrics, health probes and a web page. Any node answers for the
//! whole cluster. The `handover` command-line program is a client of its [routes](#routes).
//! `docs/operations/operating.md` is the guide to both.
//!
//! [`run()`] is a service's whole `main`: it serves this router beside your own, and drains on
//! SIGTERM. To serve the router yourself:
//!
//! ```no_run
//! # async fn example(node: handover::Node) -> handover::Result<()> {
//! use handover_admin::Admin;
//!
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:7070").await?;
//! tokio::spawn(handover_admin::serve(listener, Admin::new(&node).router()?));
//! # Ok(()) }
//! ```
//!
//! To accept requests from other hosts, configure tokens. You can also mount the router beside your
//! own routes:
//!
//! ```no_run
//! # fn example(node: handover::Node, app: axum::Router) -> handover::Result<()> {
//! let admin = handover_admin::Admin::new(&node)
//!     .read_token(std::env::var("READ_TOKEN")?)
//!     .change_token(std::env::var("CHANGE_TOKEN")?);
//! let app = app.merge(admin.router_at("/admin")?);
//! # Ok(()) }
//! ```
//!
//! # Routes
//!
//! Pass parameters in the query string, even for POST, and a [token](Admin) as
//! `Authorization: Bearer TOKEN`. [`handover::inspect`] and [`json`] document the response types, and
//! `docs/reference/limits.md` has the router's limits.
//!
//! | route | parameters | response |
//! |---|---|---|
//! | `GET /api/overview` | | `Overview` |
//! | `GET /api/tasks` | FILTER, `sort` (`name`, `kind`, `state`, `node`, `started`, `time`), `descending=true`, `offset`, `limit` (default 100, maximum 1,000) | `TaskPage` |
//! | `GET /api/tasks/retry`, `dismiss`, `cancel`, `pause`, `resume` | FILTER | `BulkPreview`: a dry run, with the first `cursor` |
//! | `POST /api/tasks/retry`, `dismiss`, `cancel`, `pause`, `resume` | the same FILTER, `cursor` | `BulkProgress` of one batch. Repeat with its `next` as the cursor, on any node, until `next` is null. |
//! | `GET /api/task` | `name` | `TaskInfo`, with a flow's `timeline` |
//! | `GET /api/task/data` | `name` | `TaskData`, after the service's hook. No other route has the results of a flow's steps. |
//! | `POST /api/task/pause`, `resume`, `cancel`, `cancel-without-undo`, `retry`, `dismiss`, `drop-dead-letters`, `move` | `name`; `move` also needs `to` (a node); `retry` may have `from` (a step) | `TaskInfo`, which may not yet show the command's effect |
//! | `POST /api/task/signal` | `name`, `signal`, optionally `key`; the body is the value as JSON | Confirms that the signal is stored. |
//! | `GET /api/names` | `prefix`, `name` (exact), `kind` (`name`, `lock`, `group`, `member`), `scope`, `after` (the previous page's `next`), `limit` (default 100, maximum 1,000) | `NamePage`: names, locks and groups with their holders and waiters, but no metadata. `name=GROUP&kind=member` lists a group's members. |
//! | `GET /api/controls` | | `handover::controls::Controls`: all pauses and rates |
//! | `POST /api/controls/pause`, `resume` | `kind` or `key`; `pause` also takes `reason` | `Controls` |
//! | `POST /api/controls/rate` | `key`, `rate` (such as `10/s`, or `off`) | `Controls` |
//! | `GET /api/trends` | `window` (`hour`, the default, or `day`) | `Trends` |
//! | `GET /api/schedules` | | `{"schedules": [ScheduleInfo]}`. To pause a schedule, pause its `task_name`. |
//! | `POST /api/schedule/run` | `name` | `{"run": NAME}` |
//! | `GET /api/node/can-stop`, `POST /api/node/can-stop` | `node` | `StopCheck`. If a POST returns "yes", checks for other nodes return "wait". A GET has no such effect. |
//! | `POST /api/node/cordon`, `uncordon`, `drain`, `stop-waiting` | `node` | Confirms only that the node received the command. |
//! | `GET /api/history` | `since` (seconds), `task`, `node`, `conflicts=true`, `limit` (default 200, maximum 10,000) | `History` |
//! | `GET /api/events` | | Server-sent events of four types: `happening`, `task`, `node` and `lagged`. `happening` carries a history entry. `task` and `node` carry a `TaskEvent` and a `NodeEvent`. `lagged` means that events were dropped, so reload your data. |
//! | `GET /api/explain`, `GET /api/rights` | | This node's guarantees (`explain`), or the caller's permissions (`rights`): `read`, `change` and `data`, and whether the service shows task data at all (`data_enabled`). |
//! | `GET /metrics` | | Metrics as Prometheus text. Requires read access. |
//! | `GET /live`, `GET /ready` | | `/live` returns 200 while the library's background thread responds. `/ready` returns 200 while the node is ready. Neither route needs a token, and `/live` contacts no peer. |
//!
//! A FILTER is any of `prefix`, `kind`, `key`, `state`, `rest` (`awake`, `sleeping`, `held`),
//! `node`, `failing=true`, `since_unix_ms`, `until_unix_ms` and `folded=true` (no attached
//! children). The states `running` and `waiting` include sleeping and held tasks, unless you add
//! `rest=awake`. An empty parameter counts as absent, except that the bulk routes refuse it. They
//! also refuse `limit` and `offset`.
//!
//! # Errors
//!
//! Errors have the body `{"error": WORD, "message": TEXT}`:
//!
//! | status | words |
//! |---|---|
//! | 400 | `bad_request` |
//! | 401 | `no_token`, `wrong_token` |
//! | 403 | `read_only`, `not_loopback`, `cross_origin`, `data_off`, `no_data_right` |
//! | 404 | `unknown_task`, `unknown_node`, `unknown_schedule`, `not_found` |
//! | 405 | `bad_method` |
//! | 409 | `refused`, `inbox_full` |
//! | 429 | `busy` |
//! | 500 | `redaction_failed` |
//! | 503 | `not_ready`, `no_majority`, `unavailable`, `store_unavailable` |
//! | 504 | `timed_out` |
//!
//! # The page
//!
//! The page refreshes every 2 s and on events. If its node does not answer, the page turns grey and
//! shows the age of its data. It keeps your token in the tab's `sessionStorage`, loads no external
//! resources, and is tested only in Chromium.
//!
//! | address | content |
//! |---|---|
//! | `#/` | The same summary as `handover status`. |
//! | `#/tasks?prefix=import/&failing=true` | Tasks by filter. Commands apply to all matching tasks, after a dry run. |
//! | `#/task?name=import/8812` | The output of `handover why`, and the task's steps, parent, children and moves, with buttons for its commands. Without such a task, the name, lock or group. |
//! | `#/names?prefix=report/&kind=lock` | Names, locks and groups, with their holders and waiters. |
//! | `#/kinds` | Each kind's counts and charts. |
//! | `#/keys` | The keys that are paused, have a rate, or have calls waiting. |
//! | `#/schedules` | Each schedule's next and last run. |
//! | `#/node?id=shop-1` | A preview of the node's drain, or a real drain's progress and result, with buttons to cordon and drain. |
//! | `#/history?conflicts=true` | Moves, crashes, drains, failures, commands and conflicts. |
#![forbid(unsafe_code)]
#![deny(missing_docs)]

mod access;
mod api;
mod error;
mod events;
mod load;
mod page;
mod probes;
mod prometheus;
mod run;
pub mod systemd;

/// The types of the responses that [`handover::inspect`] does not show. Only their JSON is stable.
#[cfg(doc)]
pub mod json {
    #[doc(inline)]
    pub use handover::inspect::{
        BulkCursor, BulkPreview, Happened, Happening, History, Move, NameInfo, NameKind, NamePage,
        NameUse, Obstacle, ScheduleInfo, StopCheck, Taker, Totals, Trends, Verdict, Votes,
    };
}

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use handover::Node;
use handover::inspect::TaskData;
use handover::nodes::WeakNode;
use tokio::net::TcpListener;

use self::access::Tokens;
use self::api::data::Redact;
use self::error::ApiError;
pub use self::error::SetupError;
pub use self::prometheus::{RecorderInstalled, record_metrics};
pub use self::run::run;

/// A builder for the admin router of one node.
///
/// Without tokens, the router answers only loopback requests that no proxy has forwarded, and gives
/// them full access. Once any token is configured, every API request needs a token, even from
/// loopback. `/live`, `/ready` and the web page's static files never need a token.
///
/// | configured tokens | reads (GET) | changes (POST) |
/// |---|---|---|
/// | none | from loopback only | from loopback only, except cross-origin browser requests |
/// | read token only | with the read token | never |
/// | change token, or both | with either token | with the change token |
///
/// Use tokens behind any proxy or sidecar, which can make remote requests look local. Without
/// tokens, the router logs a warning. It also refuses a `Host` that is not loopback, and changes
/// over HTTP/1.0, which nginx uses by default.
#[must_use = "the routes are made by `router()`"]
pub struct Admin {
    node: WeakNode,
    read_token: Option<String>,
    change_token: Option<String>,
    data_token: Option<String>,
    redact: Option<Redact>,
    metrics: Option<prometheus::Render>,
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

/// Shared by all requests.
struct Shared {
    node: WeakNode,
    tokens: Tokens,
    /// `None` while task data is off.
    redact: Option<Redact>,
    load: load::Load,
    events: events::Hub,
    metrics: Option<prometheus::Render>,
}

impl Shared {
    fn node(&self) -> Result<Node, ApiError> {
        self.node.upgrade().ok_or(handover::errors::NodeClosed.into())
    }
}

impl Admin {
    /// Creates a builder for this node's router. The router does not keep the node alive.
    pub fn new(node: &Node) -> Self {
        Self {
            node: node.downgrade(),
            read_token: None,
            change_token: None,
            data_token: None,
            redact: None,
            metrics: None,
        }
    }

    /// Sets the token for read-only access. A token needs at least 16 visible ASCII characters;
    /// `handover keygen` generates one. Surrounding whitespace is ignored. If you set only a read
    /// token, the router refuses all changes.
    pub fn read_token(mut self, token: impl Into<String>) -> Self {
        self.read_token = Some(token.into());
        self
    }

    /// Sets the token that allows reads and commands, such as pause, cancel and drain. The change
    /// token must differ from the read token.
    pub fn change_token(mut self, token: impl Into<String>) -> Self {
        self.change_token = Some(token.into());
        self
    }

    /// Sets the token that allows reads, including those of [task data](Admin::show_data), but no
    /// changes. No other token gives access to task data. It must differ from the other tokens.
    pub fn data_token(mut self, token: impl Into<String>) -> Self {
        self.data_token = Some(token.into());
        self
    }

    /// Lets operators see the arguments, output and state of tasks as JSON. This is off by default,
    /// because they may hold secrets. If the router has any token, a request needs the
    /// [data token](Admin::data_token). Each read is logged under `handover::admin`, with the
    /// task's name and the client's address, but without the values.
    ///
    /// `redact` edits the data before it leaves this node, and must not block. If it panics, the
    /// request fails, and the answer has neither the data nor the panic's message. The process's
    /// panic hook still prints that message.
    ///
    /// ```no_run
    /// # fn example(node: handover::Node) -> handover::Result<()> {
    /// let admin = handover_admin::Admin::new(&node)
    ///     .data_token(std::env::var("DATA_TOKEN")?)
    ///     .show_data(|data| data.redact(&["password", "api_key"]));
    /// # Ok(()) }
    /// ```
    pub fn show_data(mut self, redact: impl Fn(&mut TaskData) + Send + Sync + 'static) -> Self {
        self.redact = Some(Box::new(redact));
        self
    }

    /// Appends the Prometheus text that `render` returns to `/metrics`. Pass the result of
    /// [`record_metrics`], or the render function of your service's own recorder. Without this
    /// call, `/metrics` has only the gauges of the cluster overview.
    pub fn metrics(mut self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.metrics = Some(Arc::new(render));
        self
    }

    /// Builds the router, with the web page at `/`. A router without tokens must know each
    /// request's source address, so serve it with [`serve`] or with
    /// `into_make_service_with_connect_info::<SocketAddr>()`.
    ///
    /// # Errors
    /// Fails if a token is too short or has invalid characters, or if two tokens are equal.
    pub fn router<S: Clone + Send + Sync + 'static>(self) -> Result<Router<S>, SetupError> {
        let tokens = Tokens::new(
            self.read_token.as_deref(),
            self.change_token.as_deref(),
            self.data_token.as_deref(),
        )?;
        tokens.warn_if_empty("`Admin::read_token` and `Admin::change_token`");
        Ok(self.router_with(tokens))
    }

    fn router_with<S: Clone + Send + Sync + 'static>(self, tokens: Tokens) -> Router<S> {
        let shared = Arc::new(Shared {
            node: self.node,
            tokens,
            redact: self.redact,
            load: load::Load::default(),
            events: events::Hub::default(),
            metrics: self.metrics,
        });
        let guard = axum::middleware::from_fn_with_state(shared.clone(), access::guard);
        let guarded = Router::new()
            .nest("/api", api::routes().route("/events", get(events::stream)))
            .route("/metrics", get(prometheus::text))
            .layer(guard);
        guarded.merge(probes::routes()).merge(page::routes()).with_state(shared)
    }

    /// Builds the router under a path such as `/admin`, so that you can merge it with your own
    /// routes.
    ///
    /// # Errors
    /// The same as for [`Admin::router`]. Also fails if the path has characters other than `/`,
    /// letters, digits, `-` and `_`.
    pub fn router_at<S: Clone + Send + Sync + 'static>(
        self,
        path: &str,
    ) -> Result<Router<S>, SetupError> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_".contains(c);
        match path.trim_matches('/') {
            inner if !inner.chars().all(is_plain) => Err(SetupError::Path(path.to_owned())),
            "" => self.router(),
            inner => {
                let nested = Router::new().nest(&format!("/{inner}"), self.router()?);
                Ok(nested.route(&format!("/{inner}/"), get(page::index)))
            }
        }
    }
}

/// Serves a router, and passes each request's source address to the router. Spawn this future. It
/// runs until the process ends, so probes and operators get answers while the node drains.
///
/// # Errors
/// The same as for `axum::serve`.
pub async fn serve(listener: TcpListener, router: Router) -> std::io::Result<()> {
    axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>()).await
}
