//! Signals that outlast their run. A digest is a flow that collects events until a quiet time, mails
//! them, and ends. The client sends each event twice with `or_follow_up`, often just as a run ends.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use handover::flow::StepCx;
use handover::prelude::*;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::sleep;
use uuid::Uuid;

use super::model::Model;
use super::{GOSSIP, PATIENCE, SECOND, Workload};
use crate::fabric::{Nanos, nanos};
use crate::planted::Planted;
use crate::verdict::{Excuse, Invariant, seconds};

const EVENT: Signal<usize> = Signal::new("event");
/// The quiet time of each digest. The second is long enough for a sleep in the store.
const QUIET: [Nanos; 2] = [2 * SECOND, 12 * SECOND];
/// The average time between two pairs of events.
const EVERY: Nanos = 60 * SECOND;
/// The duration of a run's last step.
const MAILING: Duration = Duration::from_millis(300);

/// The digests, by the names of their flows.
#[derive(Debug, Default)]
pub(super) struct Digests(BTreeMap<String, Digest>);

#[derive(Debug, Default)]
struct Digest {
    quiet: Nanos,
    /// In the order in which they are first sent.
    events: Vec<Event>,
    /// The sends that have not been acknowledged: when each is due, and its event.
    sends: BTreeSet<(Nanos, usize)>,
    /// Since when nothing has kept the last accepted event from being mailed.
    owed: Option<Nanos>,
}

#[derive(Clone, Debug, Default)]
struct Event {
    is_sent: bool,
    /// A send was accepted before any fault that may lose the event.
    is_promised: bool,
    /// The event was under way in a fault in which two runs may read it.
    is_doubtful: bool,
    /// When it was last mailed, by which run, and at which place of the mail.
    mailed: Option<(Nanos, (Uuid, usize))>,
}

impl Event {
    const fn is_missing(&self) -> bool {
        self.is_promised && self.mailed.is_none()
    }
}

impl Digests {
    /// Events come in pairs, so that the second meets the end of the run for the first.
    pub(super) fn draw(rng: &mut SmallRng, end: Nanos) -> Self {
        let digest = |(number, quiet): (usize, Nanos)| {
            let mut times = Vec::new();
            for _ in 0..end.div_ceil(EVERY) {
                let at = rng.random_range(0..end);
                times.extend([at, at + quiet + rng.random_range(0..SECOND)]);
            }
            times.sort_unstable();
            let mut sends = BTreeSet::new();
            for (event, at) in times.iter().enumerate() {
                sends.extend([(*at, event), (at + rng.random_range(SECOND..30 * SECOND), event)]);
            }
            let events = vec![Event::default(); times.len()];
            (format!("digest-{number}"), Digest { quiet, events, sends, owed: None })
        };
        Self(QUIET.into_iter().enumerate().map(digest).collect())
    }

    /// The digests for which the client has to send within the next second.
    pub(super) fn due(&self, now: Nanos) -> impl Iterator<Item = &String> {
        let is_due = move |it: &Digest| it.sends.first().is_some_and(|(at, _)| *at < now + SECOND);
        self.0.iter().filter(move |(_, it)| is_due(it)).map(|(name, _)| name)
    }

    pub(super) fn are_complete(&self) -> bool {
        self.0.values().all(Digest::is_complete)
    }
}

impl Digest {
    fn is_complete(&self) -> bool {
        self.sends.is_empty() && self.first_missing().is_none()
    }

    fn first_missing(&self) -> Option<usize> {
        self.events.iter().position(Event::is_missing)
    }
}

/// Its args are the quiet time.
pub(super) struct Collect(pub(super) Arc<Workload>);

impl Flow for Collect {
    const KIND: &'static str = "collect";
    type Args = Duration;
    type Output = ();

    async fn run(&self, f: &mut FlowCx, quiet: &Duration) -> Result<()> {
        let first = f.signal("first", EVENT).await?;
        let rounds = f.repeat("more", vec![first]).run(async |mut f, mut events| {
            let next = f.signal("next", EVENT).within(*quiet).or_none().await?;
            let Some(event) = next else { return Ok(Break(events)) };
            events.push(event);
            Ok(Continue(events))
        });
        let events = rounds.await?;
        f.step("mail", |s| self.mail(s, &events)).await
    }
}

impl Collect {
    async fn mail(&self, s: StepCx, events: &[usize]) -> Result<()> {
        tracing::debug!(target: "simulations::workload", name = s.name(), run = %s.run(), ?events, "mails");
        self.0.model().mails(s.name(), s.run().uuid, events);
        sleep(MAILING).await;
        Ok(())
    }
}

/// Makes the client's next send.
pub(super) async fn send(workload: &Workload, node: &Node, name: &str) {
    let next = |digest: &Digest| Some((*digest.sends.first()?, Duration::from_nanos(digest.quiet)));
    let next = workload.model().digests.0.get(name).and_then(next);
    let Some(((at, event), quiet)) = next else { return };
    let left = at.saturating_sub(workload.model().now());
    sleep(Duration::from_nanos(left)).await;
    workload.model().event_sent(name, event);
    let mut sending = node.get::<Collect>(name).signal(EVENT, event);
    if !workload.plants(Planted::SignalKeysDropped) {
        sending = sending.key(event.to_string());
    }
    let answer = match workload.plants(Planted::FollowUpsDropped) {
        true => sending.or_start(quiet).await.or(Ok(())),
        false => sending.or_follow_up(quiet).await,
    };
    tracing::debug!(target: "simulations::workload", name, event, ?answer, "sent an event");
    if answer.is_ok() {
        workload.model().event_accepted(name, (at, event));
    }
}

impl Model {
    fn event_sent(&mut self, name: &str, event: usize) {
        let is_lax = self.is_lax();
        let Some(digest) = self.digests.0.get_mut(name) else { return };
        digest.events[event].is_sent = true;
        digest.events[event].is_doubtful |= is_lax;
    }

    fn event_accepted(&mut self, name: &str, send: (Nanos, usize)) {
        let is_lax = self.is_lax();
        let Some(digest) = self.digests.0.get_mut(name) else { return };
        let event = &mut digest.events[send.1];
        event.is_doubtful |= is_lax;
        event.is_promised |= !event.is_doubtful;
        digest.sends.remove(&send);
        // Each new event begins the quiet time again. A repeated one is new if a fault has lost its key.
        digest.owed.take_if(|_| event.mailed.is_none() || event.is_doubtful);
    }

    /// A run's last step begins. It may repeat, with the same events.
    fn mails(&mut self, name: &str, run: Uuid, events: &[usize]) {
        self.note_brief_work(SECOND);
        let (now, is_lax) = (self.now(), self.is_lax());
        let Some(digest) = self.digests.0.get_mut(name) else { return };
        digest.owed = None;
        for (place, &number) in events.iter().enumerate() {
            let is_skipped = |event: &Event| event.is_missing() && !event.is_doubtful;
            let skipped = digest.events[..number].iter().position(is_skipped);
            let event = &mut digest.events[number];
            let before = event.mailed.replace((now, (run, place))).map(|(_, by)| by);
            event.is_doubtful |= is_lax;
            let excuse = Excuse::DiscardedState.when(event.is_doubtful);
            self.findings.check_unless(
                excuse,
                Invariant::W8,
                name,
                before.is_none_or(|it| it == (run, place)),
                || format!("has read the event {number} twice: in {before:?}, and in {events:?}"),
            );
            self.findings.check_unless(excuse, Invariant::W3, name, skipped.is_none(), || {
                format!("has read the event {number} before the event {skipped:?}")
            });
        }
    }

    /// Called once a second. `is_free` says that the cluster is calm, and no node is full.
    pub(super) fn check_digests(&mut self, is_free: bool) {
        let (now, is_lax) = (self.now(), self.is_lax());
        for (name, digest) in &mut self.digests.0 {
            for event in digest.events.iter_mut().filter(|event| is_lax && event.is_sent) {
                event.is_doubtful |= event.mailed.is_none_or(|(at, _)| now <= at + GOSSIP);
            }
            let missing = digest.first_missing().filter(|_| is_free);
            digest.owed = missing.map(|_| digest.owed.unwrap_or(now));
            let Some((event, since)) = missing.zip(digest.owed) else { continue };
            let is_in_time = now < since + digest.quiet + nanos(MAILING) + PATIENCE;
            self.findings.check(Invariant::W2, name, is_in_time, || {
                format!("has had the unread event {event} since {}", seconds(since))
            });
        }
    }

    /// At the end of the run.
    pub(super) fn check_digests_complete(&mut self) {
        for (name, digest) in &self.digests.0 {
            for event in digest.events.iter().filter(|it| it.is_doubtful && !it.is_promised) {
                match event.mailed {
                    Some(_) => self.findings.skip(Excuse::AcceptedInFault),
                    None => self.findings.tolerate(Excuse::AcceptedInFault),
                }
            }
            self.findings.check(Invariant::W1, name, digest.is_complete(), || {
                let (missing, unsent) = (digest.first_missing(), digest.sends.len());
                format!("has not read the event {missing:?}, and has not accepted {unsent} sends")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::FaultKind::{Crash, Failover};
    use crate::workload::tests::History;

    #[test]
    fn a_repeated_event_prolongs_the_quiet_time_only_if_its_key_may_be_lost() {
        for (fault, is_allowed) in [(Failover, true), (Crash, false)] {
            let mut history = History::new(fault, true);
            let events = vec![Event::default(); 2];
            let digest = Digest { quiet: 12 * SECOND, events, ..Digest::default() };
            history.model.digests.0.insert("digest".to_owned(), digest);
            for second in 99..170 {
                let model = &mut history.at(second).model;
                match second {
                    99 | 141 | 152 => {
                        let event = usize::from(second == 141);
                        model.event_sent("digest", event);
                        model.event_accepted("digest", (0, event));
                    }
                    140 => model.mails("digest", Uuid::nil(), &[0]),
                    _ => model.check_digests(second > 140),
                }
            }
            history.assert_verdict(is_allowed, "has had the unread event 1");
        }
    }
}
