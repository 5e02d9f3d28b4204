//! The variables that `run` reads besides those of the node.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use handover::errors::StartError;
use handover::for_admin::{Variables, invalid, is_node_variable};
use tokio::net::TcpListener;

use crate::SetupError;
use crate::access::Tokens;

const HTTP: &str = "HANDOVER_HTTP";
const CONSOLE: &str = "HANDOVER_CONSOLE";
const READ_TOKEN: &str = "HANDOVER_READ_TOKEN";
const CHANGE_TOKEN: &str = "HANDOVER_CHANGE_TOKEN";
const GRACE: &str = "HANDOVER_REQUEST_GRACE";
/// The program `handover` reads these, and may run in the same container.
const OF_THE_PROGRAM: [&str; 2] = ["HANDOVER_URL", "HANDOVER_TOKEN"];

const HTTP_PORT: u16 = 8080;
/// Where the program `handover` looks by default.
const CONSOLE_PORT: u16 = 7070;
const REQUEST_GRACE: Duration = Duration::from_secs(10);

pub(super) struct Settings {
    pub(super) http: Endpoint,
    pub(super) console: Endpoint,
    pub(super) tokens: Tokens,
    pub(super) request_grace: Duration,
}

/// An address to listen on.
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    variable: &'static str,
    /// Whether a free port will do if this one is taken.
    may_move: bool,
}

impl Settings {
    pub(super) fn read() -> Result<Self, StartError> {
        warn_of_unknown_variables();
        let variables = Variables::PROCESS;
        let console = variables.address(CONSOLE, CONSOLE_PORT)?;
        Ok(Self {
            http: http(variables)?,
            console: Endpoint {
                address: console.unwrap_or((Ipv4Addr::LOCALHOST, CONSOLE_PORT).into()),
                variable: CONSOLE,
                may_move: console.is_none(),
            },
            tokens: tokens(variables)?,
            request_grace: variables.duration(GRACE)?.unwrap_or(REQUEST_GRACE),
        })
    }
}

/// A misspelt name would leave a node without its seeds or its data directory. This is no error,
/// because a rollback keeps the variables of a newer release.
fn warn_of_unknown_variables() {
    let is_known = |name: &str| {
        [HTTP, CONSOLE, READ_TOKEN, CHANGE_TOKEN, GRACE].contains(&name)
            || OF_THE_PROGRAM.contains(&name)
            || is_node_variable(name)
    };
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("HANDOVER_") && !is_known(name)) {
        tracing::warn!(target: "handover::admin", name, "this variable is unknown, and is ignored: check its spelling");
    }
}

fn http(variables: Variables<'_>) -> Result<Endpoint, StartError> {
    let (variable, address) = match variables.address(HTTP, HTTP_PORT)? {
        Some(address) => (HTTP, address),
        None => match variables.number::<u16>("PORT", "a port from 1 to 65535")? {
            Some(port) => ("PORT", (Ipv4Addr::UNSPECIFIED, port).into()),
            None => (HTTP, (Ipv4Addr::LOCALHOST, HTTP_PORT).into()),
        },
    };
    Ok(Endpoint { address, variable, may_move: false })
}

fn tokens(variables: Variables<'_>) -> Result<Tokens, StartError> {
    let (read, change) = (variables.text(READ_TOKEN)?, variables.text(CHANGE_TOKEN)?);
    Tokens::new(read.as_deref(), change.as_deref(), None).map_err(|error| {
        let variable = if error == SetupError::Token("read") { READ_TOKEN } else { CHANGE_TOKEN };
        invalid(variable, format!("is invalid: {error}"))
    })
}

impl Endpoint {
    pub(super) async fn bind(&self) -> Result<TcpListener, StartError> {
        let bound = match TcpListener::bind(self.address).await {
            Err(error) if self.may_move && error.kind() == io::ErrorKind::AddrInUse => {
                TcpListener::bind((self.address.ip(), 0)).await
            }
            bound => bound,
        };
        bound.map_err(|error| {
            let address = self.address;
            let problem = format!("must name a free port of this host, unlike {address}: {error}");
            invalid(self.variable, problem)
        })
    }
}
