//! What `handover_admin::run` and the program need of the settings, and the backoff that the other crates share. This
//! is not part of the API, but a patch release must keep it, because the crates can be updated separately.

use std::cell::Cell;

use super::Environment;
pub use super::values::{Variables, invalid};
use crate::node::shared::error::StartError;
pub use crate::node::shared::timings::DUPLICATE_SIGNAL_WINDOW;
use crate::node::startup::builder::NodeBuilder;
use crate::node::startup::settings::Settings;
pub use crate::rules::backoff::Backoff;

/// The variable of [`database_url`].
pub const DATABASE_URL: &str = super::DATABASE_URL;

/// Returns whether `Node::from_env` reads a variable.
pub fn is_node_variable(name: &str) -> bool {
    let is_read = Cell::new(false);
    let lookup = |asked: &str| {
        is_read.set(is_read.get() || asked == name);
        None
    };
    drop(super::from_variables(String::new(), Variables(&lookup)));
    is_read.get()
}

/// Returns the URL to connect to, unless the builder has a store already or refuses one.
pub fn database_url(builder: &NodeBuilder) -> Option<&str> {
    builder.0.missing_database(builder.0.environment.as_ref()?)
}

/// Keeps the default accept delay of a lone node, because it may be behind a load balancer.
pub fn keep_accept_delay(builder: &mut NodeBuilder) {
    builder.0.has_own_accept_delay = true;
}

/// [`NodeBuilder::explain`], as if the builder had a store.
///
/// # Errors
/// The same as for `explain`.
pub fn explain_with_store(mut builder: NodeBuilder) -> Result<Vec<String>, StartError> {
    builder.0.assumes_store = true;
    builder.explain()
}

/// Checks the variables as `start` will once the database is connected, which can take a minute.
///
/// # Errors
/// [`StartError::Variable`]. `start` reports all other errors.
pub fn check_before_connecting(builder: &mut NodeBuilder) -> Result<(), StartError> {
    let settings = &mut builder.0;
    let Some(environment) = &mut settings.environment else { return Ok(()) };
    if let Some(error) = environment.error.take() {
        return Err(error);
    }
    let environment = Environment {
        seeds: environment.seeds.clone(),
        listen: environment.listen.clone(),
        advertise: environment.advertise.clone(),
        ..Environment::default()
    };
    let rehearsal = Settings {
        environment: Some(Box::new(environment)),
        node_id: settings.node_id.clone(),
        listen: settings.listen.clone(),
        advertise: settings.advertise.clone(),
        seeds: settings.seeds.clone(),
        has_own_seeds: settings.has_own_seeds,
        keyring: settings.keyring.clone(),
        chosen_mode: settings.chosen_mode,
        voters: settings.voters.clone(),
        ..Settings::new(settings.cluster.clone())
    };
    match explain_with_store(NodeBuilder(rehearsal)) {
        Err(error @ StartError::Variable { .. }) => Err(error),
        _ => Ok(()),
    }
}
