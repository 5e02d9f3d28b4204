//! Talking to the router: which address is asked, and when the next one is.

mod address;
mod faults;
mod proxy;
mod token;

use std::cell::Cell;
use std::io::Read;
use std::time::Duration;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use ureq::http::Response;
use ureq::{Agent, Body};

use self::address::Address;
use self::token::Token;
use crate::args::Common;
use crate::failure::{Code, Failure};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// This must exceed the 30 s for which a node waits for its peers.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// This must exceed the 15 s after which the server sends a keep-alive line.
const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(40);
const LONGEST_ANSWER: u64 = 64 << 20;

pub(crate) type Query<'a> = &'a [(&'a str, String)];

/// An answer. In JSON it is passed on as it came, with the fields of later releases.
#[derive(Debug)]
pub(crate) struct Answer<T> {
    pub(crate) value: T,
    pub(crate) json: Value,
}

impl<T> Serialize for Answer<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

#[derive(Debug, Deserialize)]
struct Rights {
    #[serde(rename = "change")]
    _change: IgnoredAny,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ask<'a> {
    Read,
    /// With its body.
    Order(&'a str),
    Stream,
}

#[derive(Debug)]
pub(crate) struct Remote {
    addresses: Vec<Address>,
    is_default: bool,
    token: Option<Token>,
    timeout: Option<Duration>,
    /// The address that answered last is asked first.
    answered: Cell<Option<usize>>,
}

/// The URL that the user has chosen, if any.
pub(crate) fn given_url(common: &Common) -> Option<String> {
    let set = || std::env::var_os("HANDOVER_URL").filter(|url| !url.is_empty());
    common.url.clone().or_else(|| Some(set()?.to_string_lossy().into_owned()))
}

impl Remote {
    pub(crate) fn new(common: &Common) -> Result<Self, Failure> {
        let url = given_url(common);
        Ok(Self {
            addresses: Address::list(url.as_deref().unwrap_or(address::DEFAULT))?,
            is_default: url.is_none(),
            token: Token::find(common.token_file.as_deref())?,
            timeout: common.timeout,
            answered: Cell::new(None),
        })
    }

    pub(crate) fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: Query<'_>,
    ) -> Result<Answer<T>, Failure> {
        self.in_turn(|address, _| self.ask(address, Ask::Read, path, query))
    }

    /// Sends an order at most once. An address has to answer a question first: a node that is frozen would take the order
    /// and say nothing, and then no other could be given it.
    pub(crate) fn order<T: DeserializeOwned>(
        &self,
        path: &str,
        query: Query<'_>,
    ) -> Result<Answer<T>, Failure> {
        self.order_with(path, query, "")
    }

    /// Like [`Remote::order`], with a JSON body.
    pub(crate) fn order_with<T: DeserializeOwned>(
        &self,
        path: &str,
        query: Query<'_>,
        body: &str,
    ) -> Result<Answer<T>, Failure> {
        self.in_turn(|address, has_answered| {
            if !has_answered {
                self.ask::<Rights>(address, Ask::Read, "rights", &[])?;
            }
            self.ask(address, Ask::Order(body), path, query)
        })
    }

    pub(crate) fn stream(&self, path: &str) -> Result<impl Read + use<>, Failure> {
        self.in_turn(|address, _| {
            let body = self.send(address, Ask::Stream, path, &[])?.into_body();
            match body.mime_type() {
                Some("text/event-stream") => Ok(body.into_reader()),
                _ => Err(faults::not_admin(address, "it sends no events")),
            }
        })
    }

    pub(crate) const fn has_one_address(&self) -> bool {
        self.addresses.len() == 1
    }

    /// Has the next stream asked of another address first.
    pub(crate) fn prefer_next(&self) {
        self.answered.set(self.answered.get().map(|at| (at + 1) % self.addresses.len()));
    }

    /// Goes to the next address only after [`Code::Unreachable`], which no order gets that may have arrived.
    fn in_turn<T>(&self, ask: impl Fn(&Address, bool) -> Result<T, Failure>) -> Result<T, Failure> {
        let last = self.answered.take();
        let turns = self.addresses.iter().enumerate().cycle().skip(last.unwrap_or(0));
        let mut failures = Vec::new();
        for (at, address) in turns.take(self.addresses.len()) {
            match ask(address, last == Some(at)).map_err(|failure| self.without_token(failure)) {
                Err(failure) if failure.code == Code::Unreachable => failures.push(failure),
                Err(failure) if failure.code == Code::Uncertain => return Err(failure),
                answer => {
                    self.answered.set(Some(at));
                    return answer;
                }
            }
        }
        Err(faults::of_all(&failures, self.is_default))
    }

    fn without_token(&self, failure: Failure) -> Failure {
        let Some(token) = &self.token else { return failure };
        Failure { message: token.hidden_in(&failure.message), ..failure }
    }

    fn ask<T: DeserializeOwned>(
        &self,
        address: &Address,
        ask: Ask<'_>,
        path: &str,
        query: Query<'_>,
    ) -> Result<Answer<T>, Failure> {
        let body = self.send(address, ask, path, query)?.into_body();
        let bytes = body.into_with_config().limit(LONGEST_ANSWER).read_to_vec();
        let bytes = bytes.map_err(|error| match ask {
            Ask::Order(_) => faults::uncertain(address, &faults::cause(&error)),
            _ => faults::unreachable(address, &error),
        })?;
        let unreadable = |sign: &str| match ask {
            Ask::Order(_) => faults::uncertain(address, sign),
            _ => faults::not_admin(address, sign),
        };
        let json: Value =
            serde_json::from_slice(&bytes).map_err(|_| unreadable("its answer is not JSON"))?;
        let value = T::deserialize(&json).map_err(|error| {
            unreadable(&format!("this release cannot read its answer: {error}"))
        })?;
        Ok(Answer { value, json })
    }

    fn send(
        &self,
        address: &Address,
        ask: Ask<'_>,
        path: &str,
        query: Query<'_>,
    ) -> Result<Response<Body>, Failure> {
        let (agent, url) = (self.agent(address, ask), address.url(path, query));
        let sent = match ask {
            Ask::Order("") => self.signed(agent.post(&url)).send_empty(),
            Ask::Order(body) => {
                self.signed(agent.post(&url)).content_type("application/json").send(body)
            }
            _ => self.signed(agent.get(&url)).call(),
        };
        let response = sent.map_err(|error| {
            match matches!(ask, Ask::Order(_)) && !faults::is_unsent(&error) {
                true => faults::uncertain(address, &faults::cause(&error)),
                false => faults::unreachable(address, &error),
            }
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        if status.is_redirection() {
            let to = response.headers().get("location").and_then(|to| to.to_str().ok());
            let to = to.and_then(|to| to.split(['?', '#']).next()).unwrap_or("another place");
            let sign = format!("it redirects to {to}, and the token is not sent after a redirect");
            return Err(match ask {
                Ask::Order(_) => faults::uncertain(address, &sign),
                _ => faults::not_admin(address, &sign),
            });
        }
        let body = response.into_body().into_with_config().limit(1 << 20).read_to_vec();
        let body = body.unwrap_or_default();
        Err(faults::refused(
            address,
            (status.as_u16(), &body),
            self.token.as_ref(),
            matches!(ask, Ask::Order(_)),
        ))
    }

    fn signed<B>(&self, request: ureq::RequestBuilder<B>) -> ureq::RequestBuilder<B> {
        match &self.token {
            Some(token) => request.header("authorization", token.header()),
            None => request,
        }
    }

    /// A new one for each request: over a kept connection that the node has closed, an order would have no known outcome.
    fn agent(&self, address: &Address, ask: Ask<'_>) -> Agent {
        let timeout = self.timeout.unwrap_or(if matches!(ask, Ask::Order(_)) {
            COMMAND_TIMEOUT
        } else {
            READ_TIMEOUT
        });
        // ureq's default is aws-lc, which takes a minute to compile. The library needs ring anyway.
        // The call fails only if an earlier request has made it.
        #[allow(deprecated, reason = "ring has no post-quantum key exchange")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let config = Agent::config_builder()
            .user_agent(concat!("handover/", env!("CARGO_PKG_VERSION")))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(proxy::for_address(address))
            .timeout_resolve(Some(timeout))
            .timeout_connect(Some(self.timeout.unwrap_or(CONNECT_TIMEOUT)));
        let config = match ask {
            Ask::Stream => config
                .timeout_recv_response(Some(timeout))
                .timeout_per_read(Some(STREAM_READ_TIMEOUT)),
            _ => config.timeout_global(Some(timeout)),
        };
        config.build().into()
    }
}
