//! Lets a flow sleep until the next time of a cron expression.

use std::ops::ControlFlow::{Break, Continue};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use handover::flow::FlowCx;
use handover::{Error, Result};
use jiff::{Timestamp, ZonedDateTime};

use crate::{Missed, Times};

impl Times {
    /// Lets a flow sleep until the next occurrence, and returns that occurrence. A flow that calls
    /// this in a loop is a schedule that you can start, pause and cancel at run time.
    ///
    /// The time is fixed when the flow first reaches the call. It is later than `last`, which the
    /// call then sets. Keep `last` in the loop's value, so that no occurrence comes twice when the
    /// flow moves to a node whose clock is behind. Outside a loop, pass `&mut None`.
    ///
    /// If a pause or an outage makes the flow wake [too late](Times::missed_after), then
    /// [`Missed::Once`] returns the latest occurrence that has passed, and [`Missed::Skip`] sleeps
    /// on. Occurrences that pass while the flow is in other calls are skipped.
    ///
    /// The flow stores the call as a [loop](FlowCx::repeat) called `name`. Not cancel-safe, like
    /// every call of a flow.
    ///
    /// To change such a schedule, cancel the flow, and `rerun` it with the new expression. Also
    /// call [`Times::new`] before you start the flow, so that its user learns of a mistake at once.
    ///
    /// # Errors
    /// Returns a fatal error if the expression matches no future time.
    ///
    /// ```
    /// # use handover::prelude::*;
    /// # use handover::Classify;
    /// # use handover_schedule::{Missed, Times};
    /// # async fn send_report(_date: String, _key: String) -> Result<()> { Ok(()) }
    /// async fn reports(f: &mut FlowCx, cron: &str, zone: &str) -> Result<()> {
    ///     let times = Times::new(cron, zone, Missed::Once).fatal()?;
    ///     let reports = f.repeat("reports", None).run(async |mut f, mut last| {
    ///         let time = times.sleep(&mut f, "due", &mut last).await?;
    ///         f.step("send", |s| send_report(time.date().to_string(), s.key())).await?;
    ///         Ok(std::ops::ControlFlow::Continue(last))
    ///     });
    ///     reports.await
    /// }
    /// ```
    pub async fn sleep(
        &self,
        f: &mut FlowCx,
        name: impl AsRef<str>,
        last: &mut Option<SystemTime>,
    ) -> Result<ZonedDateTime> {
        let rounds = f.repeat(name, last.map(second).transpose()?).run(async |mut f, after| {
            // The sleep commits the first step, and the flow's next call commits the second.
            let next = f.step("next", |s| async move { self.next(after, second(s.now())?) });
            let due = next.cheap().await?;
            f.sleep_until("sleep", system_time(due)).await?;
            let wake = f.step("wake", |s| async move { Ok(self.at_wake(due, second(s.now())?)) });
            Ok(wake.cheap().await?.map_or(Continue(Some(due)), Break))
        });
        let time = rounds.await?;
        *last = Some(system_time(time));
        Ok(self.local(time)?)
    }

    fn next(&self, last: Option<i64>, now: i64) -> Result<i64> {
        self.after(last.map_or(now, |last| last.max(now))).ok_or_else(|| {
            let cron = &self.expression().cron;
            Error::fatal(format!("the cron expression {cron:?} matches no future time"))
        })
    }

    /// The occurrence that a flow serves when it wakes, if any.
    fn at_wake(&self, due: i64, now: i64) -> Option<i64> {
        let is_in_time = |time: &i64| now - time <= self.late_seconds();
        if is_in_time(&due) {
            return Some(due);
        }
        // A deploy may have changed the expression since `due` was fixed.
        let latest = self.up_to(now).map_or(due, |latest| latest.max(due));
        (self.missed() == Missed::Once || is_in_time(&latest)).then_some(latest)
    }
}

fn system_time(second: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(second.try_into().unwrap_or(0))
}

fn second(time: SystemTime) -> Result<i64> {
    Ok(Timestamp::try_from(time)?.as_second())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const HOUR: i64 = 3600;

    #[test]
    fn a_late_wake_follows_the_policy_for_missed_times() {
        for (late, once, skip) in [
            (-5, HOUR, Some(HOUR)),
            (120, HOUR, Some(HOUR)),
            (121, HOUR, None),
            (2 * HOUR + 120, 3 * HOUR, Some(3 * HOUR)),
            (2 * HOUR + 121, 3 * HOUR, None),
        ] {
            let wake =
                |missed| Times::new("@hourly", "UTC", missed).unwrap().at_wake(HOUR, HOUR + late);
            assert_eq!((wake(Missed::Once), wake(Missed::Skip)), (Some(once), skip), "{late}");
        }
    }

    #[test]
    fn an_expression_without_a_future_time_is_fatal() {
        let times = Times::new("0 0 0 1 1 * 1971", "UTC", Missed::Once).unwrap();
        let error = times.next(None, 1 << 30).unwrap_err();
        assert!(error.is_fatal() && error.to_string().contains("no future time"), "{error}");
    }
}
