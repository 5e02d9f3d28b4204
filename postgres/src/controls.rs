//! Pauses, rates and permits.

use std::time::Duration;

use handover::controls::{Controls, Rate, Target};
use handover::store::{ControlChange, Permits};
use handover::tasks::Name;
use tokio_postgres::Row;

use crate::listing::unsigned;
use crate::store::Unreadable;
use crate::writes::text;

/// Yields the version also if there are no controls. Ended pauses come first, to be replayed.
pub(crate) const READ: &str = "
    select controls_version, c.* from handover.meta left join handover.controls c on true
    order by topic not like 'ended/%', since_ms";
pub(crate) const CHANGE: &str = "select handover.control($1, $2, $3, $4, $5)";
pub(crate) const HOLD_BACK: &str = "select handover.hold_back($1, $2, $3)";
pub(crate) const RESERVE: &str =
    "select *, true as is_found from handover.reserve_many($1, $2, $3)";

/// A row of `handover.controls`. Without a value, the row is to be deleted.
pub(crate) struct ControlRow<'a> {
    pub(crate) topic: &'static str,
    pub(crate) name: &'a str,
    pub(crate) value: Option<String>,
    pub(crate) interval_us: Option<i64>,
}

impl<'a> ControlRow<'a> {
    /// Returns `None` if a later release of the library has added the change.
    pub(crate) fn of(change: &'a ControlChange) -> Option<Self> {
        let (target, value) = match change {
            ControlChange::Pause(target, reason) => (target, Some(text(reason))),
            ControlChange::Resume(target) => (target, None),
            ControlChange::SetRate(key, rate) => {
                let (value, interval_us) = (rate.map(String::from), rate.map(interval_us));
                return Some(Self { topic: "rate", name: key.as_str(), value, interval_us });
            }
            _ => return None,
        };
        let (topic, name) = match target {
            Target::Kind(kind) => ("paused_kind", kind.as_str()),
            Target::Key(key) => ("paused_key", key.as_str()),
            _ => return None,
        };
        Some(Self { topic, name, value, interval_us: None })
    }
}

pub(crate) const fn interval_us(rate: Rate) -> i64 {
    rate.interval().as_micros() as i64
}

pub(crate) fn controls(rows: &[Row]) -> Result<(u64, Controls), Unreadable> {
    let (mut version, mut controls) = (0, Controls::default());
    for row in rows {
        version = unsigned(row, "controls_version")?.unwrap_or(0);
        let Some(since_ms) = unsigned(row, "since_ms")? else { continue };
        let (name, value): (&str, String) = (row.try_get("name")?, row.try_get("value")?);
        let topic: &str = row.try_get("topic")?;
        if let Some(ended) = topic.strip_prefix("ended/") {
            let is_kind = ended.starts_with("paused_kind/");
            let target = if is_kind { Target::kind(name)? } else { Target::key(name)? };
            controls.apply(ControlChange::Pause(target.clone(), String::new()), since_ms);
            controls.apply(ControlChange::Resume(target), value.parse()?);
            continue;
        }
        let change = match topic {
            "paused_kind" => ControlChange::Pause(Target::kind(name)?, value),
            "paused_key" => ControlChange::Pause(Target::key(name)?, value),
            "rate" => ControlChange::SetRate(Name::new(name)?, Some(value.parse()?)),
            // A later version of the schema may have other topics.
            _ => continue,
        };
        controls.apply(change, since_ms);
    }
    Ok((version, controls))
}

pub(crate) fn permits(rows: &[Row]) -> Result<Permits, Unreadable> {
    let row = rows.first().ok_or("the answer is empty")?;
    let delay = Duration::from_micros(row.try_get::<_, i64>("delay_us")?.try_into()?);
    Ok(Permits::new(delay, row.try_get::<_, i64>("turns")?.try_into()?))
}
