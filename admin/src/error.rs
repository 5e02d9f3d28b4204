//! Errors of the set-up, and of requests.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use handover::errors::{
    ControlError, HandleError, InvalidName, NodeClosed, NodeError, RunError, SignalError,
};
use handover::store::StoreError;
use serde_json::json;

/// Why the router could not be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The named token ("read", "change" or "data") is too short, or cannot be sent in a header.
    #[error(
        "the {0} token must have at least 16 visible ASCII characters and no others: generate one \
         with `handover keygen`"
    )]
    Token(&'static str),
    /// Both tokens are equal, so the read token would allow changes.
    #[error(
        "the read token and the change token are the same: generate another with `handover keygen`"
    )]
    SameTokens,
    /// The mount path is invalid.
    #[error("the path {0:?} may have only `/`, letters, digits, `-` and `_`")]
    Path(String),
    /// The data token equals another token, which would then give access to task data.
    #[error(
        "the data token is the same as the read token or the change token: generate another with \
         `handover keygen`"
    )]
    SharedDataToken,
}

/// A refusal: a word for programs, and a sentence for people.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    word: &'static str,
    message: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, word: &'static str, message: impl ToString) -> Self {
        Self { status, word, message: message.to_string() }
    }

    pub(crate) fn bad_request(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", message)
    }

    fn store_unavailable(error: &StoreError) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "store_unavailable", error)
    }

    pub(crate) fn busy(message: impl ToString) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "busy", message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = Json(json!({ "error": self.word, "message": self.message }));
        let mut response = (self.status, body).into_response();
        let extra = match self.status {
            StatusCode::UNAUTHORIZED => Some((header::WWW_AUTHENTICATE, "Bearer")),
            StatusCode::TOO_MANY_REQUESTS => Some((header::RETRY_AFTER, "1")),
            _ => None,
        };
        response
            .headers_mut()
            .extend(extra.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }
}

impl From<NodeClosed> for ApiError {
    fn from(_: NodeClosed) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "unavailable",
            "this node has shut down: ask another node",
        )
    }
}

impl From<InvalidName> for ApiError {
    fn from(error: InvalidName) -> Self {
        Self::bad_request(error)
    }
}

impl From<HandleError> for ApiError {
    fn from(error: HandleError) -> Self {
        // The library's texts name its methods; people here have commands and buttons.
        let refused = |text: &str| Self::new(StatusCode::CONFLICT, "refused", text);
        match error {
            HandleError::InvalidName(error) => error.into(),
            HandleError::Closed(closed) => closed.into(),
            HandleError::Node(error) => error.into(),
            HandleError::Unknown => Self::new(StatusCode::NOT_FOUND, "unknown_task", error),
            HandleError::TimedOut => Self::new(StatusCode::GATEWAY_TIMEOUT, "timed_out", error),
            HandleError::NotReady => Self::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "not_ready",
                "this node is joining, draining or isolated: send the command through another node",
            ),
            HandleError::NoMajority(why) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "no_majority", why)
            }
            HandleError::Ended => refused(
                "the task has ended already; only a failed task can be retried or dismissed",
            ),
            HandleError::Cancelled => {
                refused("the task has been cancelled, which cannot be undone")
            }
            other => refused(&other.to_string()),
        }
    }
}

impl From<RunError> for ApiError {
    fn from(error: RunError) -> Self {
        // The library's texts for the first three are about starting a task.
        match error {
            RunError::Store(error) => Self::store_unavailable(&error),
            RunError::NotReady => HandleError::NotReady.into(),
            RunError::NoMajority(why) => HandleError::NoMajority(why).into(),
            RunError::TimedOut => Self::new(
                StatusCode::GATEWAY_TIMEOUT,
                "timed_out",
                "the cluster did not answer in time: try again",
            ),
            RunError::Closed(closed) => closed.into(),
            RunError::InvalidName(error) => error.into(),
            _ => Self::new(StatusCode::CONFLICT, "refused", error),
        }
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Store(error) => Self::store_unavailable(&error),
            ControlError::Closed(closed) => closed.into(),
            ControlError::NoMajority(why) => HandleError::NoMajority(why).into(),
            ControlError::InvalidKey(_) => Self::bad_request(error),
            _ => Self::new(StatusCode::CONFLICT, "refused", error),
        }
    }
}

impl From<SignalError> for ApiError {
    fn from(error: SignalError) -> Self {
        match error {
            SignalError::Task(error) => error.into(),
            SignalError::Invalid(error) => Self::bad_request(error),
            SignalError::TimedOut => Self::new(StatusCode::GATEWAY_TIMEOUT, "timed_out", error),
            SignalError::Full => Self::new(StatusCode::CONFLICT, "inbox_full", error),
            _ => Self::new(StatusCode::CONFLICT, "refused", error),
        }
    }
}

impl From<NodeError> for ApiError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Closed(closed) => closed.into(),
            NodeError::Unknown { .. } => Self::new(StatusCode::NOT_FOUND, "unknown_node", error),
            NodeError::Unanswered { why: handover::inspect::Unanswered::TimedOut, .. } => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "timed_out", error)
            }
            _ => Self::new(StatusCode::CONFLICT, "refused", error),
        }
    }
}
