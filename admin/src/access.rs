//! The rights to read, to change, and to see task data. GET reads; every other method changes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use sha2::{Digest, Sha256};

use crate::Shared;
use crate::error::{ApiError, SetupError};

/// The shortest token.
const MIN_TOKEN: usize = 16;
/// A proxy on the same host makes every request come from loopback. Headers with these
/// prefixes give it away.
const FORWARDED: [&str; 5] = ["forwarded", "x-forwarded-", "x-real-ip", "x-envoy-", "via"];

/// A request's rights beyond reading.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rights {
    pub(crate) change: bool,
    pub(crate) data: bool,
}

/// Digests, so that the time of a comparison tells nothing of a token.
pub(crate) struct Tokens {
    read: Option<[u8; 32]>,
    change: Option<[u8; 32]>,
    data: Option<[u8; 32]>,
}

fn digest(token: &str) -> [u8; 32] {
    // Files and secret stores add line ends, and Windows a byte order mark.
    Sha256::digest(token.trim_start_matches('\u{feff}').trim()).into()
}

impl Tokens {
    pub(crate) fn new(
        read: Option<&str>,
        change: Option<&str>,
        data: Option<&str>,
    ) -> Result<Self, SetupError> {
        let checked = |token: Option<&str>, right| {
            let Some(token) = token else { return Ok(None) };
            let bare = token.trim_start_matches('\u{feff}').trim();
            let is_fit =
                bare.len() >= MIN_TOKEN && bare.bytes().all(|byte| byte.is_ascii_graphic());
            if is_fit { Ok(Some(digest(bare))) } else { Err(SetupError::Token(right)) }
        };
        let tokens = Self {
            read: checked(read, "read")?,
            change: checked(change, "change")?,
            data: checked(data, "data")?,
        };
        if tokens.read.is_some() && tokens.read == tokens.change {
            return Err(SetupError::SameTokens);
        }
        if tokens.data.is_some() && [tokens.read, tokens.change].contains(&tokens.data) {
            return Err(SetupError::SharedDataToken);
        }
        Ok(tokens)
    }

    pub(crate) fn warn_if_empty(&self, settings: &str) {
        if self.is_empty() {
            tracing::warn!(
                target: "handover::admin",
                "the admin router has no tokens, so every request from this host may change tasks; behind a proxy or sidecar, that can include every visitor: set {settings}"
            );
        }
    }

    const fn is_empty(&self) -> bool {
        self.read.is_none() && self.change.is_none() && self.data.is_none()
    }

    fn rights_of(&self, request: &Request) -> Result<Rights, ApiError> {
        if self.is_empty() {
            return from_loopback(request).map(|()| Rights { change: true, data: true });
        }
        let refuse = |word, message| ApiError::new(StatusCode::UNAUTHORIZED, word, message);
        let given = text(request.headers(), header::AUTHORIZATION.as_str());
        let given = given.and_then(|value| value.split_once(' '));
        let Some((_, token)) = given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        else {
            return Err(refuse(
                "no_token",
                "this node needs a token: send it as `Authorization: Bearer TOKEN`",
            ));
        };
        match Some(digest(token)) {
            token if token == self.change => Ok(Rights { change: true, data: false }),
            token if token == self.data => Ok(Rights { change: false, data: true }),
            token if token == self.read => Ok(Rights { change: false, data: false }),
            _ => Err(refuse("wrong_token", "the token is none of this node's tokens: check it")),
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The host and port that the client has asked for.
fn authority(request: &Request) -> Option<Authority> {
    let named = text(request.headers(), header::HOST.as_str()).and_then(|host| host.parse().ok());
    named.or_else(|| request.uri().authority().cloned())
}

fn is_read(request: &Request) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

fn is_forwarded(header: &HeaderName) -> bool {
    FORWARDED.iter().any(|prefix| header.as_str().starts_with(prefix))
}

fn from_loopback(request: &Request) -> Result<(), ApiError> {
    let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    // A page elsewhere can make its own name stand for loopback.
    let names_loopback = |asked: Authority| {
        let host = asked.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(is_loopback)
    };
    let cause = match request.extensions().get::<ConnectInfo<SocketAddr>>() {
        None => {
            "the source address of this request is unknown: serve the router with \
             `into_make_service_with_connect_info::<SocketAddr>()`, or"
        }
        Some(ConnectInfo(from)) if !is_loopback(from.ip()) => {
            "this request comes from another host: send it from the node's own host, or"
        }
        _ if request.headers().keys().any(is_forwarded) => {
            "a proxy has forwarded this request: connect directly, or"
        }
        // By default, nginx forwards with this version and adds no header.
        _ if request.version() <= Version::HTTP_10 && !is_read(request) => {
            "this change uses HTTP/1.0, as proxies do: connect directly with HTTP/1.1, or"
        }
        _ if !authority(request).is_some_and(names_loopback) => {
            "this request names another host: use localhost or 127.0.0.1, or"
        }
        _ => return Ok(()),
    };
    let message = format!(
        "without a token the router answers on loopback only, and {cause} configure tokens \
         (`Admin::read_token`, `Admin::change_token`; with `run`, HANDOVER_READ_TOKEN and \
         HANDOVER_CHANGE_TOKEN)"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, "not_loopback", message))
}

/// Whether a browser sends this for a page from elsewhere. Other clients send neither header.
fn is_cross_origin(request: &Request) -> bool {
    let headers = request.headers();
    if let Some(site) = text(headers, "sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    text(headers, header::ORIGIN.as_str()).is_some_and(|origin| {
        let theirs = origin.split_once("://").and_then(|(_, host)| host.parse::<Authority>().ok());
        theirs.is_none() || theirs != authority(request)
    })
}

fn admit(shared: &Shared, request: &Request) -> Result<Rights, ApiError> {
    let rights = shared.tokens.rights_of(request)?;
    let refuse = |word, message| Err(ApiError::new(StatusCode::FORBIDDEN, word, message));
    match is_read(request) {
        false if !rights.change => {
            refuse("read_only", "this token is read-only: use the change token")
        }
        // A browser adds no token by itself, so only a router without one is open to other pages.
        false if shared.tokens.change.is_none() && is_cross_origin(request) => refuse(
            "cross_origin",
            "a cross-origin request may not make changes: use this node's own page",
        ),
        _ => Ok(rights),
    }
}

pub(crate) async fn guard(
    State(shared): State<Arc<Shared>>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match admit(&shared, &request) {
        Ok(rights) => {
            request.extensions_mut().insert(rights);
            next.run(request).await
        }
        Err(refusal) => refusal.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
