//! The addresses, credentials and TLS settings of a database.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt};

use handover::store::call;
use tokio::time::timeout;
use tokio_postgres::config::{ChannelBinding, Host, SslMode};
use tokio_postgres::{Client, Config};

use super::dialer::connect_client;
use super::socket::{Connector, Opened};
use super::tls::Tls;
use super::url::{self, Parameters};
use super::{START_TIMEOUT, dialects};
use crate::Error;

/// The environment variables of libpq that supply a parameter which the URL omits. Unsupported
/// protections are among them, so that they are refused rather than ignored.
const VARIABLES: [(&str, &str); 23] = [
    ("application_name", "PGAPPNAME"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("dbname", "PGDATABASE"),
    ("gssencmode", "PGGSSENCMODE"),
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("options", "PGOPTIONS"),
    ("password", "PGPASSWORD"),
    ("port", "PGPORT"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("requiressl", "PGREQUIRESSL"),
    ("service", "PGSERVICE"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslcert", "PGSSLCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslkey", "PGSSLKEY"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("user", "PGUSER"),
];

/// Parameters that the driver does not know, with the values that describe what we do anyway.
const IMPLIED: [(&str, &[&str]); 7] = [
    ("client_encoding", &["UTF8", "utf8", "UTF-8", "utf-8", "auto"]),
    ("gssencmode", &["disable", "prefer"]),
    ("requiressl", &["0"]),
    ("ssl_min_protocol_version", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
    ("sslcompression", &["0"]),
    ("sslsni", &["1"]),
    ("target_session_attrs", &["any", "primary", "read-write"]),
];

/// A node gives a call 5 s, in which the next host has to get its turn.
const MULTI_HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How to reach a database: its hosts, the credentials and the use of TLS.
///
/// # URLs
///
/// [`Settings::parse`] reads a URL, or `key=value` pairs, as `psql` does. Surrounding quotes, a
/// line break and a leading `psql` are ignored. Write `@` in a password as `%40`, and `%` as `%25`.
///
/// | parameters | meaning |
/// |---|---|
/// | `host`, `hostaddr`, `port`, `dbname`, `user`, `password`, `options`, `application_name` | As in libpq. A host can be the folder of a Unix socket. |
/// | `sslmode`, `sslrootcert`, `sslcert`, `sslkey`, `sslnegotiation`, `channel_binding` | See [TLS](#tls). |
/// | `connect_timeout` | Seconds for one host's whole handshake. The default is 30 with one host, and 2 with several. |
/// | `keepalives`, `keepalives_idle`, `keepalives_interval`, `keepalives_count` | As in libpq. You rarely need them: a node pings its idle connections every 2 s, so NAT gateways keep them. |
/// | `target_session_attrs` | May be `any`, `primary` or `read-write`. The store always connects to the primary. |
/// | `gssencmode` | May be `disable` or `prefer`. GSSAPI is never used. |
/// | `load_balance_hosts` | Has no effect, because there is one primary. |
/// | `pgbouncer=true` | The node does not [listen](crate::Postgres::listen_at). |
///
/// You can share a URL with other tools:
///
/// | tool | translated | ignored |
/// |---|---|---|
/// | sqlx | `ssl-mode`, `ssl-root-cert`, `ssl-ca`, `ssl-cert`, `ssl-key`, `options[NAME]` | `statement-cache-capacity` |
/// | Prisma | `sslaccept=strict` means `verify-full`. An `sslcert` without a key is the server's authority. | `schema`, `connection_limit`, `pool_timeout`, `socket_timeout`, and its other settings for pools and caches |
/// | Supabase | | `supa`, `workaround`, `pool_mode` |
/// | node-postgres, pgx, Rails, JDBC | `sslmode=no-verify` and `ssl=true` mean `sslmode=require`. Unlike in JDBC and node-postgres, `ssl=true` checks no certificate, and logs a warning: write `sslmode=verify-full`. | the usual settings for pools and prepared statements |
///
/// `schema` does not choose handover's [`Schema`](crate::Schema). Any other parameter is refused by
/// name, so that a misspelled protection is noticed.
///
/// Omitted parameters come from `PGHOST`, `PGHOSTADDR`, `PGPORT`, `PGDATABASE`, `PGUSER`,
/// `PGPASSWORD`, `PGOPTIONS`, `PGAPPNAME`, `PGCONNECT_TIMEOUT`, `PGSSLMODE`, `PGSSLROOTCERT`,
/// `PGSSLCERT`, `PGSSLKEY`, `PGSSLNEGOTIATION`, `PGCHANNELBINDING`, `PGGSSENCMODE` and
/// `PGREQUIRESSL`. Protections that handover lacks are refused: `PGSSLCRL`, `PGSSLCRLDIR`,
/// `PGREQUIREAUTH`, `PGREQUIREPEER`, and a `PGSSLMINPROTOCOLVERSION` above `TLSv1.2`. The files
/// `.pgpass`, `pg_service.conf` and `root.crl` are not read, so `PGSERVICE` is refused too.
///
/// # TLS
///
/// | `sslmode` | encrypted | checks of the server's certificate |
/// |---|---|---|
/// | `disable` | no | none |
/// | `allow` | if the server refuses plaintext | as for `require` |
/// | `prefer` (default) | if the server offers TLS; after a failed handshake, no, with a warning | as for `require` |
/// | `require` | yes | none, or as for `verify-ca` if the file `sslrootcert` exists |
/// | `verify-ca` | yes | It is one of the certificates in `sslrootcert`, or is issued by one. |
/// | `verify-full` | yes | As for `verify-ca`, and it names the host. |
///
/// Only `verify-full`, `verify-ca` with a private authority, or `channel_binding=require` protects
/// against an attacker on the network. `sslrootcert` is a PEM file or `system`. Its default is
/// `~/.postgresql/root.crt`; without that file, `verify-full` uses the system's authorities.
/// Self-signed certificates work, and so do certificates with only a common name. A certificate of
/// X.509 version 1 must be signed directly by a certificate in `sslrootcert`. If an authority has
/// name constraints, the server's certificate needs a subject alternative name.
///
/// `sslcert` and `sslkey` name a client certificate and its unencrypted key, in PEM. A certificate
/// that does not exist is ignored. All files are read for each new connection, so a renewal needs
/// no restart. TLS comes from rustls, which supports TLS 1.2 and 1.3, but no P-521 or RSA-PSS keys.
/// To use another library, pass its connector to
/// [`Postgres::connect_with`](crate::Postgres::connect_with).
///
/// # Several hosts
///
/// For failover, list all hosts in the URL, or use an address that follows the primary. A name with
/// several addresses counts as one host.
///
/// A node skips hosts that are read-only or do not answer within `connect_timeout`. It tries the
/// last good host first, and hosts that have failed last. A starting node asks all hosts at once,
/// so a host that hangs delays the start by `connect_timeout`.
///
/// # Managed services
///
/// No test runs against a managed service. The tests use Postgres 15 and PgBouncer 1.18 on
/// loopback, and `.ci/long` adds Postgres 13 and 18.
///
/// | service | from its documentation, not tested | tested on a local server |
/// |---|---|---|
/// | Amazon RDS | Use `sslmode=verify-full` with Amazon's bundle as `sslrootcert`. IAM tokens expire after 15 minutes. | a private authority; a password from a callback |
/// | Aurora | As for RDS. `pg_current_wal_lsn()` fails unless `wal_level` is `logical`; in that case, run `handover.ignore_timeline()`. | a server that refuses that function |
/// | Cloud SQL | Use the Auth Proxy, or `sslmode=verify-ca` with the instance's authority and a client certificate. | `verify-ca`; client certificates |
/// | Neon | The timeline is always 1. Hosts with `-pooler` in their name are PgBouncer in transaction mode. Polling keeps the database from scaling to zero. | a server with the setting `neon.timeline_id`; `channel_binding=require` |
/// | Supabase | Port 6543 is a pooler in transaction mode. Give `listen_at` an address with port 5432. | detection of PgBouncer, but not of Supabase's own pooler |
/// | Patroni | List all members in the URL. | promotion, a host that hangs, an old primary that returns, a missing synchronous standby |
#[derive(Clone)]
pub struct Settings {
    config: Config,
    security: Security,
    /// The URL says that a pooler in transaction mode answers.
    pub(super) is_pooled: bool,
}

#[derive(Clone)]
enum Security {
    Rustls(Arc<Tls>),
    Custom(Connector),
}

/// One host of a [`Settings`].
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// `HOST:PORT`, for messages.
    pub(super) name: String,
    /// The time for the whole handshake.
    pub(super) patience: Duration,
    /// Whether `patience` is the user's `connect_timeout`.
    is_patience_given: bool,
    config: Config,
    security: Security,
}

impl Settings {
    /// Reads a connection string as `psql` does: a URL such as
    /// `postgres://user:password@host/database?sslmode=require`, or `key=value` pairs. Environment
    /// variables such as `PGPASSWORD` and `PGSSLMODE` supply what the string omits.
    /// [`Settings`] lists the parameters, including those of sqlx, Prisma and Supabase.
    ///
    /// # Errors
    /// The string is malformed, or has a parameter that is invalid or unsupported.
    pub fn parse(url: &str) -> Result<Self, Error> {
        let mut parameters = url::parse(url).map_err(Error::settings)?;
        dialects::to_libpq(&mut parameters)?;
        for (key, variable) in VARIABLES {
            if let Some(value) = env::var(variable).ok().filter(|value| !value.is_empty()) {
                parameters.entry(key.to_owned()).or_insert(value);
            }
        }
        if parameters.is_empty() {
            return Err(Error::settings("the URL is empty"));
        }
        let tls = Tls::take_from(&mut parameters)?;
        let is_pooled = parameters.remove("pgbouncer").is_some_and(|value| value == "true");
        translate(&mut parameters)?;
        let mut config: Config = url::to_pairs(&parameters).parse()?;
        config.ssl_mode(tls.driver_mode());
        Ok(Self { config, security: Security::Rustls(Arc::new(tls)), is_pooled })
    }

    pub(crate) const fn with_connector(config: Config, connector: Connector) -> Self {
        Self { config, security: Security::Custom(connector), is_pooled: false }
    }

    /// Replaces the password, for example with an IAM token. The text needs no escaping.
    #[must_use]
    pub fn password(mut self, password: impl AsRef<[u8]>) -> Self {
        self.config.password(password);
        self
    }

    /// Opens a connection for your own queries, to the first host that accepts writes. A task on
    /// the current runtime drives the connection until you drop the client. Cancel-safe.
    ///
    /// # Errors
    /// No host is reachable in time, accepts the credentials, and accepts writes.
    pub async fn connect(&self) -> Result<Client, Error> {
        connect_client(self).await
    }

    /// Completes the settings of the listening connection with those of the store.
    pub(crate) fn inherit(mut self, store: Self) -> Self {
        if let (None, Some(password)) = (self.config.get_password(), store.config.get_password()) {
            self.config.password(password);
        }
        // The store's password must not travel with less protection than the store gives it.
        let is_default = matches!(&self.security, Security::Rustls(tls) if tls.is_default());
        if is_default {
            self.config.ssl_mode(store.config.get_ssl_mode());
            if self.config.get_channel_binding() == ChannelBinding::Prefer {
                self.config.channel_binding(store.config.get_channel_binding());
            }
        }
        if is_default || matches!(store.security, Security::Custom(_)) {
            self.security = store.security;
        }
        self
    }

    pub(super) fn name_application(&mut self) {
        if self.config.get_application_name().is_none() {
            self.config.application_name("handover");
        }
    }

    /// Splits the settings by host, because the driver cannot bound a host's handshake. The result
    /// is never empty.
    pub(super) fn endpoints(&self) -> Result<Vec<Endpoint>, Error> {
        let all = &self.config;
        let (hosts, addresses, ports) = (all.get_hosts(), all.get_hostaddrs(), all.get_ports());
        let count = hosts.len().max(addresses.len());
        let fits = |len: usize| len == 0 || len == count;
        if count == 0 {
            return Err(Error::settings("no host is given"));
        } else if !(fits(hosts.len()) && fits(addresses.len()))
            || (ports.len() > 1 && !fits(ports.len()))
        {
            return Err(Error::settings("`host`, `hostaddr` and `port` differ in length"));
        }
        let usual = if count > 1 { MULTI_HOST_CONNECT_TIMEOUT } else { START_TIMEOUT };
        let patience = all.get_connect_timeout().copied().unwrap_or(usual);
        let endpoint = |index: usize| {
            let mut config = without_hosts(all);
            let port = ports.get(index).or(ports.first()).copied().unwrap_or(5432);
            let address = addresses.get(index).map(ToString::to_string);
            let host = match hosts.get(index) {
                Some(Host::Tcp(host)) => host.clone(),
                Some(Host::Unix(path)) => path.display().to_string(),
                None => address.clone().unwrap_or_default(),
            };
            // The rest of the time is for the other addresses of the host's name.
            config.host(&host).port(port).connect_timeout(patience.mul_f32(0.75));
            if let Some(address) = addresses.get(index) {
                config.hostaddr(*address);
            } else if host.starts_with('/') {
                config.ssl_mode(SslMode::Disable);
            }
            let name = format!("{}:{port}", address.unwrap_or(host));
            let is_patience_given = all.get_connect_timeout().is_some();
            Endpoint { name, patience, is_patience_given, config, security: self.security.clone() }
        };
        Ok((0..count).map(endpoint).collect())
    }
}

impl Endpoint {
    /// Gives a handshake the time that the settings allow. A `connect_timeout` outranks the timeout
    /// of the node's call.
    pub(super) async fn in_time<T>(
        &self,
        handshake: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if self.is_patience_given {
            call::allow(self.patience);
        }
        let result = timeout(self.patience, handshake).await;
        if self.is_patience_given {
            call::note_progress();
        }
        result.unwrap_or_else(|_| Err(self.timed_out(self.patience)))
    }

    pub(super) fn timed_out(&self, after: Duration) -> Error {
        Error::HostTimedOut { host: self.name.clone(), seconds: after.as_secs() }
    }

    pub(super) async fn open(&self) -> Result<Opened, Error> {
        match &self.security {
            Security::Rustls(tls) => tls.open(self.config.clone()).await,
            Security::Custom(connector) => Ok(connector(self.config.clone()).await?),
        }
    }
}

/// Rewrites the parameters of libpq as those of the driver, which refuses all others by name.
fn translate(parameters: &mut Parameters) -> Result<(), Error> {
    for (key, values) in IMPLIED {
        if let Some(value) = parameters.remove(key).filter(|it| !values.contains(&it.as_str())) {
            return Err(Error::settings(format!("{key}={value} is not supported: remove it")));
        }
    }
    for (theirs, ours) in [
        ("fallback_application_name", "application_name"),
        ("keepalives_count", "keepalives_retries"),
    ] {
        if let Some(value) = parameters.remove(theirs) {
            parameters.entry(ours.to_owned()).or_insert(value);
        }
    }
    if !parameters.contains_key("hostaddr") {
        let sockets = Some("/var/run/postgresql").filter(|path| Path::new(path).is_dir());
        parameters.entry("host".to_owned()).or_insert_with(|| sockets.unwrap_or("/tmp").to_owned());
    }
    Ok(())
}

/// The driver has no way to remove a host.
fn without_hosts(all: &Config) -> Config {
    let mut config = Config::new();
    all.get_user().map(|value| config.user(value));
    all.get_password().map(|value| config.password(value));
    all.get_dbname().map(|value| config.dbname(value));
    all.get_options().map(|value| config.options(value));
    all.get_application_name().map(|value| config.application_name(value));
    all.get_tcp_user_timeout().map(|value| config.tcp_user_timeout(*value));
    all.get_keepalives_interval().map(|value| config.keepalives_interval(value));
    all.get_keepalives_retries().map(|value| config.keepalives_retries(value));
    config.keepalives(all.get_keepalives()).keepalives_idle(all.get_keepalives_idle());
    config.ssl_mode(all.get_ssl_mode()).ssl_negotiation(all.get_ssl_negotiation());
    config.channel_binding(all.get_channel_binding());
    config
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("hosts", &self.config.get_hosts())
            .field("database", &self.config.get_dbname())
            .finish_non_exhaustive()
    }
}
