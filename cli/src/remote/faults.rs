//! Turning a request that went wrong into an error that says what to do.

use std::io::ErrorKind;

use serde::Deserialize;
use ureq::Timeout;

use super::address::Address;
use super::token::Token;
use crate::failure::{Code, Failure};

/// Whether an error proves that the request never left this machine.
pub(super) fn is_unsent(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => error.kind() == ErrorKind::ConnectionRefused,
        ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => true,
        ureq::Error::Timeout(phase) => matches!(phase, Timeout::Resolve | Timeout::Connect),
        _ => false,
    }
}

pub(super) fn cause(error: &ureq::Error) -> String {
    match error {
        ureq::Error::Io(error) if error.kind() == ErrorKind::ConnectionRefused => {
            "connection refused".into()
        }
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Timeout(Timeout::Resolve | Timeout::Connect) => "no connection in time".into(),
        ureq::Error::Timeout(_) => "no answer in time; raise --timeout to wait longer".into(),
        ureq::Error::Protocol(_) => "it does not speak HTTP".into(),
        error => error.to_string(),
    }
}

pub(super) fn unreachable(address: &Address, error: &ureq::Error) -> Failure {
    Failure::new(
        Code::Unreachable,
        "unreachable",
        format!("{address} does not answer ({})", cause(error)),
    )
}

pub(super) fn uncertain(address: &Address, cause: &str) -> Failure {
    let message = format!(
        "the command was sent to {address}, but no answer arrived ({cause}); it may have been \
         carried out, so it was not sent again; check `handover history` before you repeat it"
    );
    Failure::new(Code::Uncertain, "outcome_unknown", message)
}

pub(super) fn not_admin(address: &Address, sign: &str) -> Failure {
    Failure::new(
        Code::Unreachable,
        "not_admin",
        format!("{address} is not a handover admin router ({sign})"),
    )
}

/// One error for all the addresses that were tried.
pub(super) fn of_all(failures: &[Failure], is_default: bool) -> Failure {
    let mut message = failures.iter().map(|it| it.message.as_str()).collect::<Vec<_>>().join("; ");
    let telling = failures.iter().find(|it| it.is_older_release()).or(failures.first());
    let error = telling.map_or("unreachable", |first| first.error.as_str());
    message += match error {
        "unreachable" | "not_admin" if is_default => {
            ": give the address of a node's admin router in --url or HANDOVER_URL"
        }
        "unreachable" => {
            ": check that the node runs and serves handover-admin there, or name another node in --url"
        }
        "not_admin" => {
            ": give the port and the path at which the router is mounted, as in --url http://shop-0:8080/admin"
        }
        "older_release" => ": upgrade it, or name a newer node in --url",
        _ => "",
    };
    Failure::new(Code::Unreachable, error, message)
}

#[derive(Debug, Deserialize)]
struct Refusal {
    error: String,
    message: String,
}

/// Recognizes the words with which released routers refuse a later route, parameter or value.
fn is_unknown_request(error: &str, message: &str) -> bool {
    match error {
        "not_found" => message.contains("no such route"),
        "bad_request" => message.starts_with("bad query") && message.contains(": unknown "),
        _ => error == "bad_method",
    }
}

/// The error in an answer whose status is not a success.
pub(super) fn refused(
    address: &Address,
    (status, body): (u16, &[u8]),
    token: Option<&Token>,
    is_order: bool,
) -> Failure {
    let refusal = serde_json::from_slice::<Refusal>(body).ok();
    let is_word = |word: &str| word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    let Some(Refusal { error, message }) = refusal.filter(|it| is_word(&it.error)) else {
        return match status {
            500.. if is_order => uncertain(address, &format!("status {status}")),
            401 | 403 | 407 => Failure::new(
                Code::Forbidden,
                "forbidden",
                format!(
                    "something in front of {address} refuses the request (status {status}): log \
                     in to that proxy, or ask a node directly"
                ),
            ),
            429 | 500.. => Failure::new(
                Code::Unreachable,
                "unreachable",
                format!("{address} does not answer (status {status})"),
            ),
            _ => not_admin(address, &format!("status {status}")),
        };
    };
    if is_unknown_request(&error, &message) {
        let message = format!(
            "{address} runs an older release of handover, which lacks this command or option"
        );
        return Failure::new(Code::Unreachable, "older_release", message);
    }
    let source = token.map_or("HANDOVER_TOKEN", |token| token.source);
    let (code, message) = match (error.as_str(), status) {
        ("no_token", _) if token.is_none() => (
            Code::Forbidden,
            format!("{address} needs a token: set HANDOVER_TOKEN, or give --token-file"),
        ),
        ("wrong_token", _) => (
            Code::Forbidden,
            format!(
                "{address} does not accept the token in {source}: use the read token or the \
                 change token that the router was given"
            ),
        ),
        ("read_only", _) => (
            Code::Forbidden,
            format!(
                "nothing was changed, because this command needs the router's change token: put \
                 that token into {source}"
            ),
        ),
        ("no_data_right", _) => (
            Code::Forbidden,
            format!("task data needs the router's data token: put that token into {source}"),
        ),
        ("redaction_failed", _) => (Code::Failed, message),
        ("unknown_task" | "unknown_node" | "unknown_schedule", _) => (Code::NotFound, message),
        ("not_found", _) => return not_admin(address, "it does not know this request"),
        (_, 401 | 403) => (Code::Forbidden, message),
        (_, 400) => (Code::Usage, message),
        // A node that is not ready has changed nothing, so the next one may be asked.
        (word, 500..) if is_order && word != "not_ready" => (Code::Uncertain, message),
        (_, 429 | 500..) => (Code::Unreachable, format!("{address}: {message}")),
        _ => (Code::Failed, message),
    };
    Failure { code, error, message }
}
