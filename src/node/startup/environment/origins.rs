//! Names the variable behind an error that appears only when its value is used.

use super::{ADVERTISE, DATA_DIR, DATABASE_URL, Environment, KEY, LISTEN, NODE_ID, SEEDS, VOTERS};
use crate::checkpoint::directory::DirectoryError;
use crate::node::shared::error::StartError;
use crate::node::startup::settings::Settings;
use crate::rules::mode::Mode;

/// Which settings come from their variables, and not from a later call of the builder.
#[derive(Clone, Copy, Default)]
pub(crate) struct Origins {
    is_from_env: bool,
    pub(super) listen: bool,
    advertise: bool,
    seeds: bool,
    data_dir: bool,
    database: bool,
    /// The node has chosen its data directory itself.
    pub(crate) has_default_directory: bool,
}

impl Origins {
    pub(super) fn new(environment: &Environment, settings: &Settings) -> Self {
        Self {
            is_from_env: true,
            listen: environment.listen.as_ref() == Some(&settings.listen),
            advertise: environment.advertise == settings.advertise,
            seeds: !settings.has_own_seeds,
            data_dir: environment.data_dir == settings.data_dir,
            database: environment.database_url.is_some(),
            has_default_directory: false,
        }
    }

    pub(crate) fn blame(self, error: StartError) -> StartError {
        if self.has_default_directory
            && let StartError::DataDirectory(
                DirectoryError::Locked { .. } | DirectoryError::Unusable { .. },
            )
            | StartError::PausedClock = error
        {
            return StartError::NoStorage { why: Some(error.to_string()) };
        }
        match self.unusable(&error).or_else(|| missing(&error).filter(|_| self.is_from_env)) {
            Some((name, problem)) => {
                StartError::Variable { name, problem, cause: Some(Box::new(error)) }
            }
            None => error,
        }
    }

    fn unusable(self, error: &StartError) -> Option<(&'static str, String)> {
        let name = match error {
            StartError::AddressInUse(_) | StartError::CannotListen { .. } if self.listen => LISTEN,
            StartError::UnreachableAdvertised { .. } if self.advertise => ADVERTISE,
            StartError::InvalidSeed { .. } if self.seeds => SEEDS,
            StartError::DataDirectory(_) | StartError::Checkpoints { .. }
                if self.data_dir && !self.has_default_directory =>
            {
                DATA_DIR
            }
            StartError::Store(_) if self.database => DATABASE_URL,
            _ => return None,
        };
        Some((name, format!("cannot be used: {error}")))
    }
}

/// The variable that would supply a missing setting.
fn missing(error: &StartError) -> Option<(&'static str, String)> {
    let (name, why) = match error {
        StartError::ListenWithoutKey(address) => (
            KEY,
            format!(
                "anyone who can reach {address} could join the cluster: give every node the same \
                 secret, from `openssl rand -base64 32`, or set {LISTEN} to 127.0.0.1:{}",
                address.port()
            ),
        ),
        StartError::NoAdvertisedAddress(address) => (
            ADVERTISE,
            format!("the node on {address} cannot tell how peers reach it: write its IP address"),
        ),
        StartError::NoHostName(why) => {
            (NODE_ID, format!("the host name is not a valid node id ({why})"))
        }
        StartError::Mode { mode: Mode::Quorum, .. } => {
            (VOTERS, "the mode `quorum` needs it: give every node the same list of ids".to_owned())
        }
        StartError::Mode { mode: Mode::External, .. } => {
            (DATABASE_URL, "the mode `external` needs it: write the URL of Postgres".to_owned())
        }
        _ => return None,
    };
    Some((name, format!("is not set, and {why}")))
}
