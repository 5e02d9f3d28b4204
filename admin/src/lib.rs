//! An axum router to see and steer a [handover] cluster: JSON, a stream of events, Prometheus text, probes and a page. Any node
//! answers for the whole cluster. `docs/operations/operating.md` lists the routes; the program `handover` talks to them.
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
//! Or beside your own routes, where others than the node's own host may ask:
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
#[cfg(unix)]
pub mod systemd;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use handover::{Node, WeakNode};
use tokio::net::TcpListener;

use self::access::Tokens;
use self::error::ApiError;
pub use self::error::SetupError;
pub use self::prometheus::{RecorderInstalled, record_metrics};

/// Describes the router of one node.
///
/// Without a token the router answers only requests from loopback that no proxy has forwarded, with all rights. With any
/// token, every request for data needs one, from loopback too. `/live`, `/ready` and the page's files need none.
#[must_use = "the routes are made by `router()`"]
pub struct Admin {
    node: WeakNode,
    read_token: Option<String>,
    change_token: Option<String>,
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
    /// The router does not keep the node alive.
    pub fn new(node: &Node) -> Self {
        Self { node: node.downgrade(), read_token: None, change_token: None, metrics: None }
    }

    /// The token that may read: at least 16 visible ASCII characters, such as `handover keygen` prints. White space around it
    /// is ignored. Without a change token nobody may change anything.
    pub fn read_token(mut self, token: impl Into<String>) -> Self {
        self.read_token = Some(token.into());
        self
    }

    /// The token that may read and change: pause, cancel, drain. It must differ from the read token.
    pub fn change_token(mut self, token: impl Into<String>) -> Self {
        self.change_token = Some(token.into());
        self
    }

    /// Adds Prometheus text to `/metrics`: that of [`record_metrics`], or of the recorder that your service has installed.
    /// Without it, `/metrics` has the gauges of the first screen alone.
    pub fn metrics(mut self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.metrics = Some(Arc::new(render));
        self
    }

    /// The routes, with the page at `/`. Without a token, serve them with [`serve`] or with
    /// `into_make_service_with_connect_info::<SocketAddr>()`, so that they know where a request comes from.
    ///
    /// # Errors
    /// A token is too short or not fit for a header, or both are the same.
    pub fn router<S: Clone + Send + Sync + 'static>(self) -> Result<Router<S>, SetupError> {
        let shared = Arc::new(Shared {
            node: self.node,
            tokens: Tokens::new(self.read_token.as_deref(), self.change_token.as_deref())?,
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

    /// The same under a path, such as `/admin`, to merge with your own routes.
    ///
    /// # Errors
    /// As for [`Admin::router`]; or the path is not made of `/`, letters, digits, `-` and `_`.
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

/// Serves a router, and tells it where each request comes from. Spawn it: it runs until the process ends, so that probes and
/// people are answered while the node drains.
///
/// # Errors
/// As `axum::serve`.
pub async fn serve(listener: TcpListener, router: Router) -> std::io::Result<()> {
    axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>()).await
}
