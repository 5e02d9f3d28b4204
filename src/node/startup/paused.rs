//! A node in a test whose runtime has a paused clock.
//!
//! That clock jumps to the next timer whenever the runtime is idle. So every call that waits for
//! another thread or process would time out at once.

use std::sync::Arc;

use tokio::time::Instant;

use super::settings::Settings;
use crate::clock::TokioClock;
use crate::node::shared::error::StartError;
use crate::node::shared::executor::Executor;

/// Moves the node onto the present runtime and its clock, if that clock is paused.
pub(super) fn adapt(settings: &mut Settings) -> Result<(), StartError> {
    if !matches!(settings.executor, Executor::OwnThread) || !is_paused() {
        return Ok(());
    }
    if settings.store.is_some() || settings.data_dir.is_some() || settings.seeds.any() {
        return Err(StartError::PausedClock);
    }
    settings.executor = Executor::Current;
    if !settings.has_own_clock {
        settings.clock = Arc::new(TokioClock);
    }
    Ok(())
}

/// tokio has no call for this. A paused clock differs from the system's, and does not advance.
fn is_paused() -> bool {
    let (before, now, after) =
        (std::time::Instant::now(), Instant::now(), std::time::Instant::now());
    !(before..=after).contains(&now.into_std()) && (0..100).all(|_| Instant::now() == now)
}
