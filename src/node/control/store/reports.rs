//! Writes the problems of this node's tasks to their rows, for the nodes that cannot ask it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::poller::Poller;
use crate::error::one_line;
use crate::inspect::{TaskInfo, Why};
use crate::node::control::Control;
use crate::node::shared::records::is_listed_by_store;
use crate::registry::TaskState;
use crate::rules::ids::Name;
use crate::rules::lease::Epoch;
use crate::store::Report;

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A report is written again at this age: its text names times, and a failover may have lost it.
const MAX_REPORT_AGE: Duration = Duration::from_secs(60);
const BATCH: usize = 500;

/// The facts whose change is reported at once.
#[derive(PartialEq)]
struct ReportSummary {
    claim: Epoch,
    is_parked: bool,
    reason: String,
    needs_you: bool,
}

/// The reports that the store may have, each with the time of its write if that has succeeded.
#[derive(Default)]
struct Sent(BTreeMap<(Name, Uuid), (Option<ReportSummary>, Option<Instant>)>);

type Troubled = BTreeMap<(Name, Uuid), (ReportSummary, Report)>;

impl Sent {
    /// Returns the reports to write and to withdraw.
    fn changes(&mut self, troubled: Troubled) -> Vec<(Name, Uuid, Option<Report>)> {
        let mut changes = Vec::new();
        self.0.retain(|run, (gist, written)| {
            if troubled.contains_key(run) {
                return true;
            }
            // A parked run stays parked when it leaves this node. Its next claim ends the report.
            let is_settled =
                gist.take().map_or(written.is_some(), |it| it.is_parked && written.is_some());
            changes.extend((!is_settled).then(|| (run.0.clone(), run.1, None)));
            *written = None;
            !is_settled
        });
        for ((name, run), (gist, report)) in troubled {
            let (known, written) = self.0.entry((name.clone(), run)).or_default();
            if known.as_ref() != Some(&gist)
                || written.is_none_or(|at| at.elapsed() >= MAX_REPORT_AGE)
            {
                (*known, *written) = (Some(gist), None);
                changes.push((name, run, Some(report)));
            }
        }
        changes
    }
}

impl Poller {
    /// Reports until the node ends.
    pub(super) async fn report_all(self) -> Option<()> {
        let mut sent = Sent::default();
        loop {
            sleep(ROUND_INTERVAL).await;
            let is_needed = self.client.may_have_unlinked() || !sent.0.is_empty();
            if !is_needed || self.client.trouble().is_some() {
                continue;
            }
            let troubled = self.read(|control| control.reports()).await?;
            for batch in sent.changes(troubled).chunks(BATCH) {
                let Ok(again) = self.client.report(batch).await else { break };
                for (name, run, _) in batch.iter().filter(|(name, ..)| !again.contains(name)) {
                    sent.0.entry((name.clone(), *run)).or_default().1 = Some(Instant::now());
                }
            }
        }
    }
}

impl Control {
    /// Leaves out the tasks whose rows show their problem anyway.
    fn reports(&self) -> Troubled {
        let report = |task: TaskInfo| {
            let entry = self
                .shared_state
                .registry
                .get(&task.name)
                .filter(|it| it.in_store && !is_listed_by_store(it))?;
            let Why { reason, text, advice, command, needs_you } = task.why;
            let is_parked = entry.state == TaskState::Parked;
            let gist =
                ReportSummary { claim: entry.epoch, is_parked, reason: reason.clone(), needs_you };
            let (parked, text) = (is_parked.then(|| one_line(&entry.note)), one_line(text));
            let report = Report { parked, reason, needs_you, text, advice, command };
            Some(((task.name, task.run.uuid), (gist, report)))
        };
        self.troubled().into_iter().filter_map(report).collect()
    }
}
