//! Values as people write them.
//!
//! No error quotes a value. A secret can end up in any variable, as when a line break is missing
//! from a file.

use std::ffi::OsString;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::node::shared::error::StartError;
use crate::node::startup::seeds::check_name;
use crate::rules::ids::{InvalidName, NodeId};
use crate::rules::mode::Mode;

pub(super) const ALL_INTERFACES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
pub(super) const BYTE_ORDER_MARK: char = '\u{feff}';
const QUOTES: [char; 2] = ['"', '\''];
/// Anything longer is a mistake, and could overflow a deadline.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

/// Reads environment variables. Each method returns `None` for an unset or empty variable, and
/// [`StartError::Variable`] for a bad value.
#[derive(Clone, Copy)]
pub struct Variables<'a>(pub(super) &'a dyn Fn(&str) -> Option<OsString>);

impl fmt::Debug for Variables<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Variables").finish_non_exhaustive()
    }
}

impl Variables<'_> {
    /// The variables of this process.
    pub const PROCESS: Variables<'static> = Variables(&|name| std::env::var_os(name));

    /// Reads a text, without what files and templates put around it.
    pub fn text(self, name: &'static str) -> Result<Option<String>, StartError> {
        Ok(self.exact(name)?.map(|text| bare(&text).to_owned()))
    }

    /// Reads a number. `expected` describes its range.
    pub fn number<N: FromStr>(
        self,
        name: &'static str,
        expected: &str,
    ) -> Result<Option<N>, StartError> {
        self.parse(name, |text| text.parse().map_err(|_| format!("write {expected}")))
    }

    /// Reads a duration.
    pub fn duration(self, name: &'static str) -> Result<Option<Duration>, StartError> {
        self.parse(name, duration)
    }

    /// Reads an address to listen on.
    pub fn address(
        self,
        name: &'static str,
        default_port: u16,
    ) -> Result<Option<SocketAddr>, StartError> {
        self.parse(name, |text| match text.strip_prefix(':').unwrap_or(text).parse() {
            Ok(port) => Ok(SocketAddr::new(ALL_INTERFACES, port)),
            Err(_) => address(text, default_port).ok_or_else(|| {
                format!(
                    "write IP:PORT, an IP address or a port, like 0.0.0.0:{default_port} or \
                     [::]:{default_port}"
                )
            }),
        })
    }

    pub(super) fn exact(self, name: &'static str) -> Result<Option<String>, StartError> {
        match self.0(name).map(OsString::into_string).transpose() {
            Ok(text) => Ok(text.filter(|text| !bare(text).is_empty())),
            Err(_) => Err(invalid(name, "is not valid UTF-8: write its value as plain text")),
        }
    }

    pub(super) fn name<T>(
        self,
        name: &'static str,
        check: impl FnOnce(&str) -> Result<T, InvalidName>,
    ) -> Result<Option<String>, StartError> {
        self.parse(name, |text| check(text).map(|_| text.to_owned()))
    }

    pub(super) fn parse<T, E: fmt::Display>(
        self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, StartError> {
        let parsed = self.text(name)?.map(|text| parse(&text)).transpose();
        parsed.map_err(|advice| invalid(name, format!("is invalid: {advice}")))
    }
}

/// Returns the error of a variable. `problem` continues the sentence that its name begins.
pub fn invalid(name: &'static str, problem: impl Into<String>) -> StartError {
    StartError::Variable { name, problem: problem.into(), cause: None }
}

pub(super) fn bare(text: &str) -> &str {
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == BYTE_ORDER_MARK);
    let unquoted = QUOTES.iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    unquoted.map_or(text, str::trim)
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    let entries = list.split(|c: char| c == ',' || c.is_whitespace());
    entries.map(|entry| entry.trim_matches(QUOTES)).filter(|entry| !entry.is_empty())
}

fn ip(text: &str) -> Option<IpAddr> {
    if text.eq_ignore_ascii_case("localhost") {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    let unbracketed = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    unbracketed.unwrap_or(text).parse().ok()
}

fn address(text: &str, default_port: u16) -> Option<SocketAddr> {
    let without_port = || Some(SocketAddr::new(ip(text)?, default_port));
    let with_port = || {
        let (host, port) = text.split_once(':')?;
        Some(SocketAddr::new(ip(host)?, port.parse().ok()?))
    };
    text.parse().ok().or_else(without_port).or_else(with_port)
}

/// Port 0 means the listen port.
pub(super) fn advertised(text: &str) -> Result<SocketAddr, &'static str> {
    address(text, 0).ok_or("write this node's IP address or IP:PORT, like 10.0.0.7 or fd00::7")
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    let text = text.to_ascii_lowercase();
    let seconds = decimal(&text).or_else(|| sum_of_parts(&text));
    match seconds.map(Duration::try_from_secs_f64) {
        Some(Ok(duration)) if duration <= MAX_DURATION => Ok(duration),
        _ => Err("write a duration of at most 24 hours, like 25, 25s, 1.5s, 500ms or 1m30s"),
    }
}

/// Elsewhere, zero often means no limit. Here it would fail every call.
pub(super) fn timeout(text: &str) -> Result<Duration, &'static str> {
    let limit = Some(duration(text)?).filter(|limit| *limit >= Duration::from_millis(1));
    limit.ok_or("write a duration of at least 1ms, like 30s")
}

fn is_decimal(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

fn decimal(text: &str) -> Option<f64> {
    text.parse().ok().filter(|_| text.chars().all(is_decimal))
}

/// Adds up numbers with units, in seconds.
fn sum_of_parts(mut text: &str) -> Option<f64> {
    let mut seconds = 0.0;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c| !is_decimal(c))?);
        let (unit, rest) = rest.split_at(rest.find(is_decimal).unwrap_or(rest.len()));
        let unit = match unit.trim() {
            "ms" => 0.001,
            "s" | "sec" | "secs" | "second" | "seconds" => 1.0,
            "m" | "min" | "mins" | "minute" | "minutes" => 60.0,
            "h" | "hour" | "hours" => 3600.0,
            _ => return None,
        };
        seconds += decimal(number)? * unit;
        text = rest;
    }
    Some(seconds)
}

/// Only a shell expands `~`. The node would create a folder of that name.
pub(super) fn path(text: &str) -> Result<PathBuf, &'static str> {
    let path = Some(PathBuf::from(text)).filter(|path| !path.starts_with("~"));
    path.ok_or("write the whole path instead of `~`")
}

pub(super) fn switch(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "0" | "false" | "no" | "off" => Ok(false),
        _ => Err("write 1 or 0"),
    }
}

pub(super) fn mode(text: &str) -> Result<Mode, &'static str> {
    let modes = [Mode::Available, Mode::Lonely, Mode::Quorum, Mode::External];
    let mode = modes.into_iter().find(|mode| text.eq_ignore_ascii_case(&mode.to_string()));
    mode.ok_or("write available, lonely, quorum or external")
}

pub(super) fn voters(list: &str) -> Result<Vec<String>, String> {
    let voter = |id: &str| match NodeId::new(id) {
        // A list in another syntax would name voters that never appear.
        Ok(_) if id.contains([';', '"', '[', ']']) => {
            Err("write node ids with commas between them, like shop-0,shop-1,shop-2".to_owned())
        }
        Ok(_) => Ok(id.to_owned()),
        Err(error) => Err(error.to_string()),
    };
    entries(list).map(voter).collect()
}

#[derive(Clone)]
pub(super) enum SeedList {
    Store,
    Hosts(Vec<Seed>),
}

#[derive(Clone)]
pub(super) struct Seed {
    /// An IPv6 address has its brackets.
    host: String,
    port: Option<u16>,
}

impl Seed {
    fn parse(text: &str) -> Result<Self, &'static str> {
        if text.eq_ignore_ascii_case("store") {
            return Err("`store` cannot be combined with other seeds");
        }
        let seed = match (ip(text), text.rsplit_once(':')) {
            (Some(IpAddr::V6(ip)), _) => Self { host: format!("[{ip}]"), port: None },
            (_, None) => Self { host: text.to_owned(), port: None },
            (_, Some((host, port))) => {
                let port = port.parse().map_err(|_| "its port is not a number from 1 to 65535")?;
                Self { host: host.to_owned(), port: Some(port) }
            }
        };
        // A resolver would read "7946" as the address 0.0.31.10.
        if ip(&seed.host).is_none() && seed.host.chars().all(is_decimal) {
            return Err("its host is neither a name nor an address");
        }
        check_name(&seed.with_port(super::DEFAULT_PORT)).map(|()| seed)
    }

    pub(super) fn with_port(&self, default: u16) -> String {
        format!("{}:{}", self.host, self.port.unwrap_or(default))
    }

    pub(super) fn is_loopback(&self) -> bool {
        ip(&self.host).is_some_and(|ip| ip.is_loopback())
    }
}

/// A list of nothing but separators is unset.
pub(super) fn seeds(list: &str) -> Result<Option<SeedList>, String> {
    let entries: Vec<&str> = entries(list).collect();
    let seed = |(entry, number): (&&str, usize)| {
        Seed::parse(entry).map_err(|why| {
            format!(
                "entry {number} cannot be used ({why}): write names or addresses, like \
                 shop-headless or 10.0.0.7:7946, or the word `store`"
            )
        })
    };
    Ok(match entries[..] {
        [] => None,
        [word] if word.eq_ignore_ascii_case("store") => Some(SeedList::Store),
        _ => Some(SeedList::Hosts(entries.iter().zip(1..).map(seed).collect::<Result<_, _>>()?)),
    })
}
