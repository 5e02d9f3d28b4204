//! An axum router for inspecting and controlling a [handover] cluster. The router serves a JSON
//! API, an event stream, Prometheus metrics, health probes and a web page. Any node answers for the
//! whole cluster. `docs/reference/routes.md` lists the routes. The `handover` command-line
//! program is a client of these routes.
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
pub mod systemd;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use handover::inspect::TaskData;
use handover::{Node, WeakNode};
use tokio::net::TcpListener;

use self::access::Tokens;
use self::api::data::Redact;
use self::error::ApiError;
pub use self::error::SetupError;
pub use self::prometheus::{RecorderInstalled, record_metrics};

/// A builder for the admin router of one node.
///
/// Without tokens, the router answers only loopback requests that no proxy has forwarded, and gives
/// them full access. Once any token is configured, every API request needs a token, even from
/// loopback. `/live`, `/ready` and the web page's static files never need a token.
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
        self.node.upgrade().ok_or(handover::NodeClosed.into())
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
    /// [data token](Admin::data_token). Each read is logged, without the values.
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
        let shared = Arc::new(Shared {
            node: self.node,
            tokens: Tokens::new(
                self.read_token.as_deref(),
                self.change_token.as_deref(),
                self.data_token.as_deref(),
            )?,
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
        Ok(guarded.merge(probes::routes()).merge(page::routes()).with_state(shared))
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
