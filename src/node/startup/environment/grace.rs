//! Finds out how long the platform waits between SIGTERM and SIGKILL.

use std::time::Duration;

use super::values::Variables;
use crate::node::shared::error::StartError;
use crate::node::shared::grace::GracePeriod;

const GRACE_PERIOD: &str = "HANDOVER_GRACE_PERIOD";
const RAILWAY: &str = "RAILWAY_DEPLOYMENT_DRAINING_SECONDS";

/// A variable that a platform sets, a part of its value, the platform, and its longest grace period in seconds.
const PLATFORMS: [(&str, &str, &str, u64); 5] = [
    ("K_SERVICE", "", "on Cloud Run", 10),
    ("CLOUD_RUN_WORKER_POOL", "", "on Cloud Run", 10),
    ("DYNO", "", "on Heroku", 30),
    ("AWS_EXECUTION_ENV", "FARGATE", "at the latest, on Fargate", 120),
    ("RAILWAY_DEPLOYMENT_ID", "", "on Railway, by default", 0),
];

/// A platform's variable is only a hint, so a bad value there is no error.
pub(super) fn read(variables: Variables<'_>) -> Result<Option<GracePeriod>, StartError> {
    let stated = variables.duration(GRACE_PERIOD)?.map(|length| (length, GRACE_PERIOD));
    let of_railway = || Some((variables.duration(RAILWAY).ok()??, RAILWAY));
    let of_platform = || {
        PLATFORMS.into_iter().find_map(|(variable, part, source, seconds)| {
            let value = variables.text(variable).ok()??;
            value.contains(part).then_some((Duration::from_secs(seconds), source))
        })
    };
    let found = stated.or_else(of_railway).or_else(of_platform);
    Ok(found.map(|(length, source)| GracePeriod { length, source }))
}
