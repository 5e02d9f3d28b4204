//! The parameters `sslmode`, `sslrootcert`, `sslcert` and `sslkey`, with the meaning that libpq
//! gives them. Files are read for each connection, so renewed certificates need no restart.

use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::{env, fs, io};

use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::task::spawn_blocking;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, NoTls};

use super::socket::{Opened, connector};
use super::stream::Encryption;
use super::url::Parameters;
use super::verifier::{Trust, Verifier, is_authority};
use crate::Error;

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

static HAS_WARNED_OF_PLAINTEXT: AtomicBool = AtomicBool::new(false);
static HAS_WARNED_OF_SSL_TRUE: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

pub(super) struct Tls {
    mode: Mode,
    /// The mode comes from `ssl=true`, with which JDBC checks the certificate and libpq does not.
    is_ssl_true: bool,
    /// A path, or `system`.
    sslrootcert: Option<String>,
    sslcert: Option<String>,
    sslkey: Option<String>,
}

impl Tls {
    /// Removes the parameters for TLS.
    pub(super) fn take_from(parameters: &mut Parameters) -> Result<Self, Error> {
        let sslrootcert = parameters.remove("sslrootcert");
        let uses_system = sslrootcert.as_deref() == Some("system");
        let is_ssl_true = parameters.contains_key("ssl") && !parameters.contains_key("sslmode");
        // JDBC's spelling, and libpq's old one. Any other value is refused later.
        let mut ssl = None;
        for (key, required) in [("ssl", "true"), ("requiressl", "1")] {
            if parameters.get(key).is_some_and(|value| value == required) {
                ssl = parameters.remove(key).map(|_| "require".to_owned());
            }
        }
        let mode = match parameters.remove("sslmode").or(ssl).as_deref() {
            None if uses_system => Mode::VerifyFull,
            Some("verify-full") => Mode::VerifyFull,
            // Anybody can get a certificate from a public authority, so the name must be checked.
            _ if uses_system => {
                return Err(Error::settings("sslrootcert=system needs sslmode=verify-full"));
            }
            Some("verify-ca") => Mode::VerifyCa,
            Some("require") => Mode::Require,
            None | Some("prefer") => Mode::Prefer,
            Some("allow") => Mode::Allow,
            Some("disable") => Mode::Disable,
            Some(other) => {
                return Err(Error::settings(format!(
                    "sslmode={other} is unknown: choose disable, allow, prefer, require, verify-ca or verify-full"
                )));
            }
        };
        let (sslcert, sslkey) = (parameters.remove("sslcert"), parameters.remove("sslkey"));
        Ok(Self { mode, is_ssl_true, sslrootcert, sslcert, sslkey })
    }

    /// Whether no parameter differs from its default.
    pub(super) fn is_default(&self) -> bool {
        self.mode == Mode::Prefer && self.sslrootcert.is_none() && self.sslcert.is_none()
    }

    pub(super) const fn driver_mode(&self) -> SslMode {
        match self.mode {
            Mode::Disable => SslMode::Disable,
            Mode::Allow | Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        }
    }

    pub(super) async fn open(self: &Arc<Self>, config: Config) -> Result<Opened, Error> {
        match self.mode {
            _ if config.get_ssl_mode() == SslMode::Disable => open_plain(config).await,
            Mode::Allow => match open_plain(config.clone()).await {
                Err(error) if may_depend_on_tls(&error) => self.open_encrypted(config).await,
                result => result,
            },
            Mode::Prefer => match self.open_encrypted(config.clone()).await {
                Err(error) if may_depend_on_tls(&error) => {
                    let Ok(opened) = open_plain(config).await else { return Err(error) };
                    if !HAS_WARNED_OF_PLAINTEXT.swap(true, Ordering::Relaxed) {
                        tracing::warn!(target: "handover::store", "the connection to the database is not encrypted, because TLS has failed ({error}); to refuse that, set sslmode=require");
                    }
                    Ok(opened)
                }
                result => result,
            },
            _ => self.open_encrypted(config).await,
        }
    }

    async fn open_encrypted(self: &Arc<Self>, config: Config) -> Result<Opened, Error> {
        let tls = self.clone();
        let (client, checks_certificate) =
            spawn_blocking(move || tls.client_config()).await.map_err(Error::settings)??;
        if self.is_ssl_true
            && !checks_certificate
            && !HAS_WARNED_OF_SSL_TRUE.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(target: "handover::store", "ssl=true encrypts the connection to the database, but unlike in JDBC it checks no certificate: write sslmode=verify-full to check it, or sslmode=require to accept any");
        }
        Ok(connector(Encryption(Arc::new(client)))(config).await?)
    }

    /// Also returns whether the server's certificate is checked.
    fn client_config(&self) -> Result<(ClientConfig, bool), Error> {
        #[allow(
            deprecated,
            reason = "the library already builds ring, and aws-lc is a large C build"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let (own, root) = self.certificate_files()?;
        let algorithms = provider.signature_verification_algorithms;
        let trust = self.trust(root)?;
        let checks_certificate = trust.is_some();
        let verifier = Verifier::new(trust, algorithms);
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(Error::settings)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match own {
            Some(path) => {
                let key = provider.key_provider.load_private_key(self.key()?);
                let key = key.map_err(|it| Error::settings(format!("sslkey is unusable: {it}")))?;
                // `with_client_auth_cert` refuses certificates of X.509 version 1.
                let identity = CertifiedKey::new(certificates("sslcert", &path)?, key);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        // Required by `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok((config, checks_certificate))
    }

    /// The client's certificate, and the value of `sslrootcert`. As in libpq, a client certificate
    /// that does not exist is ignored. In Prisma's URLs, `sslcert` names the server's authority.
    fn certificate_files(&self) -> Result<(Option<PathBuf>, Option<&str>), Error> {
        let (named, root) = (self.sslcert.as_deref(), self.sslrootcert.as_deref());
        let Some(own) = file(named, "postgresql.crt").filter(|path| !is_missing(path)) else {
            return Ok((None, root));
        };
        let has_key =
            self.sslkey.is_some() || file(None, "postgresql.key").is_some_and(|it| it.exists());
        if named.is_some() && !has_key && certificates("sslcert", &own)?.iter().all(is_authority) {
            return Ok((None, root.or(named)));
        }
        Ok((Some(own), root))
    }

    /// As in libpq, a root certificate that exists is checked in every mode.
    fn trust(&self, named: Option<&str>) -> Result<Option<Trust>, Error> {
        let checks_name = self.mode == Mode::VerifyFull;
        let is_required = checks_name || self.mode == Mode::VerifyCa;
        let roots = match file(named, "root.crt") {
            _ if named == Some("system") => SYSTEM_ROOTS.clone(),
            Some(path) if path.exists() || (is_required && named.is_some()) => {
                certificates("sslrootcert", &path)?
            }
            _ if checks_name => SYSTEM_ROOTS.clone(),
            _ if is_required => return Err(Error::settings("sslmode=verify-ca needs sslrootcert")),
            _ => return Ok(None),
        };
        Ok(Some(Trust { roots, checks_name }))
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, Error> {
        let path = file(self.sslkey.as_deref(), "postgresql.key")
            .ok_or_else(|| Error::settings("sslcert needs sslkey"))?;
        PrivateKeyDer::from_pem_slice(&read("sslkey", &path)?).map_err(|_| {
            Error::settings(format!("sslkey {path:?} has no unencrypted key in the PEM format"))
        })
    }
}

async fn open_plain(mut config: Config) -> Result<Opened, Error> {
    config.ssl_mode(SslMode::Disable);
    Ok(connector(NoTls)(config).await?)
}

/// The named file, or libpq's default.
fn file(named: Option<&str>, default: &str) -> Option<PathBuf> {
    named.map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".postgresql").join(default)))
}

/// A file that merely cannot be read is not missing.
fn is_missing(path: &Path) -> bool {
    let absent = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
    fs::metadata(path).is_err_and(|error| absent.contains(&error.kind()))
}

fn read(parameter: &str, path: &Path) -> Result<Vec<u8>, Error> {
    let bytes = fs::read(path).map_err(|error| {
        Error::settings(format!("{parameter} {path:?} cannot be read: {error}"))
    })?;
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn certificates(parameter: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(parameter, path)?).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| {
        Error::settings(format!(
            "{parameter} {path:?} is not a file of PEM certificates in UTF-8: convert the file with `openssl x509`"
        ))
    })
}

/// The error of rustls inside an error of the driver.
pub(crate) fn rustls_error(error: &tokio_postgres::Error) -> Option<&rustls::Error> {
    error.source()?.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}

/// Whether the handshake has failed, or a rule of `pg_hba.conf` or of a pooler may have refused it.
fn may_depend_on_tls(error: &Error) -> bool {
    let Error::Database(error) = error else { return false };
    let refusals = [SqlState::INVALID_AUTHORIZATION_SPECIFICATION, SqlState::PROTOCOL_VIOLATION];
    rustls_error(error).is_some() || error.code().is_some_and(|code| refusals.contains(code))
}
