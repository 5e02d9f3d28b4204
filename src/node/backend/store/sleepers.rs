//! Checks the store's sleepers against this build, and wakes those that it would treat differently
//! (Rule 33). A check only reads, so a deploy that changes no wait writes nothing.
//!
//! A sleeper that gets a signal for which it did not wait is checked at once. All others are checked
//! in a review, which begins whenever a node has joined or left. So no revision has to be compared,
//! and the last review of a rolling deploy comes after the last node of the old build has gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::StoreBackend;
use crate::checkpoint::envelope;
use crate::messaging::attachment::own_state;
use crate::node::shared::shared_state::SharedState;
use crate::registry::TaskState;
use crate::rules::ids::{Kind, Name};
use crate::store::client::Client;
use crate::store::timings::LIVENESS_TIMEOUT;
use crate::store::{Action, Command, Filter, MAX_PAYLOAD, State, Status, StoreError, Summary};
use crate::task::codec::Limits;
use crate::task::probe::{Prober, SleeperVerdict};
use crate::task::{Kinds, changed};

/// A review waits this long after a change of the nodes, because further changes often follow.
const REVIEW_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The sleepers of one kind that are checked before the next kind has its turn.
const PAGE: usize = 100;
/// The delay after a kind's last page keeps many kinds from causing a burst of listings.
const DELAY_PER_KIND: Duration = Duration::from_millis(100);
/// A check is followed by this delay for each 16 KiB of the checkpoint.
const DELAY_PER_CHECK: Duration = Duration::from_millis(2);
const DELAY_PER_WAKE: Duration = Duration::from_millis(8);
/// A parked task stays in memory. Beyond this number the misfits sleep on, and the log counts them.
const MAX_PARKED: usize = 1000;
/// A kind with more sleepers is reviewed from a random place, or frequent deploys would never reach
/// the last names.
const MANY: usize = 10_000;

/// Does not keep the node alive.
pub(in crate::node::backend) struct Sleepers {
    client: Arc<Client>,
    shared_state: Arc<SharedState>,
    kinds: Arc<Kinds>,
    own: Vec<Kind>,
    prober: Prober,
    /// A random number.
    dice: usize,
}

/// One pass over a kind's sleepers: from `start` to the last name, and from the first name to `start`.
#[derive(Default)]
struct Lap {
    start: Option<Name>,
    after: Option<Name>,
    has_wrapped: bool,
    woken: usize,
    misfits: usize,
}

impl Sleepers {
    pub(in crate::node::backend) fn new(StoreBackend(store): &StoreBackend) -> Self {
        let (node, shared_state) = (&store.node, Arc::clone(&store.node.shared_state));
        let own = node.kinds.versions().into_keys();
        Self {
            client: Arc::clone(&store.client),
            kinds: Arc::clone(&node.kinds),
            own: own.filter(|kind| !kind.is_internal() && store.takes(kind)).collect(),
            prober: Prober {
                clock: Arc::clone(&node.clock),
                router: Arc::clone(&shared_state.tasks),
                inboxes: shared_state.clone(),
                limits: Limits { args: MAX_PAYLOAD, ..node.kinds.limits() },
                executable: node.kinds.executable.get().copied(),
            },
            shared_state,
            dice: node.session.nonce.as_u128() as usize,
        }
    }

    /// Works until the node has ended.
    pub(in crate::node::backend) async fn run(self) {
        if self.own.is_empty() {
            return;
        }
        let mut views = self.shared_state.views();
        tokio::select! {
            biased;
            _ = views.wait_for(|view| view.closed) => {}
            () = self.check_signalled() => {}
            () = self.review_after_changes() => {}
        }
    }

    async fn check_signalled(&self) {
        let news = &self.client.sleeper_news.unawaited;
        let mut changes = news.subscribe();
        loop {
            let mut next = None;
            news.send_if_modified(|names| {
                next = names.pop_first();
                false
            });
            let Some(name) = next else {
                changed(&mut changes).await;
                continue;
            };
            while self.check_name(&name).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn check_name(&self, name: &Name) -> Result<(), StoreError> {
        let is_flow = |it: &Summary| self.kinds.get(&it.kind).is_some_and(|it| it.erased.is_flow());
        if let Some(sleeper) = self.client.describe(name).await?.filter(is_flow)
            && self.judge(&sleeper).await?.0 != SleeperVerdict::Agrees
        {
            self.wake(sleeper).await;
        }
        Ok(())
    }

    async fn review_after_changes(&self) {
        let mut sessions = self.client.sleeper_news.sessions.subscribe();
        sessions.mark_changed();
        let (mut laps, mut parked) = (BTreeMap::<Kind, Lap>::new(), 0);
        loop {
            if laps.is_empty() || sessions.has_changed().unwrap_or(false) {
                changed(&mut sessions).await;
                sleep(REVIEW_DELAY).await;
                sessions.mark_unchanged();
                while self.begin_laps(&mut laps).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
                parked = 0;
                self.shared_state
                    .registry
                    .scan(|it| parked += usize::from(it.state == TaskState::Parked));
            }
            for (kind, mut lap) in std::mem::take(&mut laps) {
                match self.review_page(&kind, &mut lap, &mut parked).await {
                    Ok(true) => {
                        lap.report(&kind);
                        continue;
                    }
                    Ok(false) => {}
                    Err(_) => sleep(RETRY_DELAY).await,
                }
                laps.insert(kind, lap);
            }
        }
    }

    /// Begins a lap for each kind of which this is the youngest node, and so most likely has the
    /// build that stays. A lap that is under way begins anew where it stands.
    async fn begin_laps(&self, laps: &mut BTreeMap<Kind, Lap>) -> Result<(), StoreError> {
        // A session's name ends with a version 7 uuid.
        let birth = |session: &str| session.rsplit('/').next().map(str::to_owned);
        let mut younger = self.client.sessions().await?;
        younger.retain(|it| {
            it.silent_for < LIVENESS_TIMEOUT && birth(&it.name) > birth(&self.client.session)
        });
        let theirs: BTreeSet<_> = younger.iter().flat_map(|it| &it.kinds).map(|it| &it.0).collect();
        let mut before = std::mem::take(laps);
        for kind in self.own.iter().filter(|kind| !theirs.contains(kind)) {
            let start = match before.remove(kind) {
                Some(lap) => lap.after,
                None => self.random_start(kind).await,
            };
            laps.insert(kind.clone(), Lap { after: start.clone(), start, ..Lap::default() });
        }
        Ok(())
    }

    async fn random_start(&self, kind: &Kind) -> Option<Name> {
        let name_at = async |offset| {
            let page = self.list(&Filter { offset, limit: 1, ..sleepers_of(kind) }).await;
            Some(page.ok()?.pop()?.name)
        };
        name_at(MANY).await?;
        let counts = self.client.counts().await.ok()?;
        let all: usize = counts.iter().filter(|it| it.kind == *kind).map(|it| it.sleeping).sum();
        name_at(self.dice.checked_rem(all)?).await
    }

    async fn list(&self, filter: &Filter) -> Result<Vec<Summary>, StoreError> {
        let page = self.client.list(filter).await?.runs;
        if page.len() < filter.limit {
            sleep(DELAY_PER_KIND).await;
        }
        Ok(page)
    }

    /// Returns whether the lap is complete.
    async fn review_page(
        &self,
        kind: &Kind,
        lap: &mut Lap,
        parked: &mut usize,
    ) -> Result<bool, StoreError> {
        let filter = Filter { after: lap.after.clone(), limit: PAGE, ..sleepers_of(kind) };
        let page = self.list(&filter).await?;
        let is_last = page.len() < PAGE;
        for sleeper in page {
            let is_past = |start: &Name| sleeper.name.as_str() > start.as_str();
            if lap.has_wrapped && lap.start.as_ref().is_some_and(is_past) {
                return Ok(true);
            }
            let (verdict, bytes) = self.judge(&sleeper).await?;
            lap.after = Some(sleeper.name.clone());
            lap.misfits += usize::from(verdict == SleeperVerdict::Misfit);
            let mut pause = DELAY_PER_CHECK * bytes.div_ceil(16 << 10) as u32;
            if verdict == SleeperVerdict::Differs
                || (verdict == SleeperVerdict::Misfit && *parked < MAX_PARKED)
            {
                *parked += usize::from(verdict == SleeperVerdict::Misfit);
                (lap.woken, pause) = (lap.woken + 1, pause + DELAY_PER_WAKE);
                self.wake(sleeper).await;
            }
            sleep(pause).await;
        }
        if is_last && !lap.has_wrapped && lap.start.is_some() {
            (lap.has_wrapped, lap.after) = (true, None);
            return Ok(false);
        }
        Ok(is_last)
    }

    /// Also returns the bytes that the check has cost.
    async fn judge(&self, sleeper: &Summary) -> Result<(SleeperVerdict, usize), StoreError> {
        let Summary { name, run, kind, status, .. } = sleeper;
        let (Status::Sleeping(_), Some(kind)) = (status, self.kinds.get(kind)) else {
            return Ok((SleeperVerdict::Agrees, 0));
        };
        let Some(checkpoint) = self.client.checkpoint(name, *run).await? else {
            // The state is too large for this request, so a task loop has to look at it.
            return Ok((SleeperVerdict::Differs, 8 * MAX_PAYLOAD));
        };
        let Some(record) = self.client.read(name).await?.filter(|it| it.run == *run) else {
            return Ok((SleeperVerdict::Agrees, checkpoint.bytes.len()));
        };
        let (args, mut work) = (record.work.args.clone(), record.work);
        work.args.clear();
        let bytes = checkpoint.bytes.len() + args.len();
        let verdict =
            match (work.into_spec(name.clone(), *run), envelope::decode(&checkpoint.bytes)) {
                (Ok(mut spec), Ok((header, state))) => {
                    spec.args = args;
                    self.prober.judge(&kind, spec, (&header, &own_state(&state))).await
                }
                _ => SleeperVerdict::Misfit,
            };
        Ok((verdict, bytes))
    }

    async fn wake(&self, Summary { name, run, .. }: Summary) {
        self.client.ask(Command::new(name, run, Action::Recheck)).await;
    }
}

impl Lap {
    fn report(&self, kind: &Kind) {
        let Self { woken, misfits, .. } = self;
        if *misfits > 0 {
            tracing::warn!(target: "handover::store", %kind, misfits, woken, "this build cannot continue some sleeping tasks: `handover tasks --failing` lists those that are parked");
        } else if *woken > 0 {
            tracing::info!(target: "handover::store", %kind, woken, "sleeping tasks were woken to check their waits against this build");
        }
    }
}

fn sleepers_of(kind: &Kind) -> Filter {
    Filter {
        kinds: vec![kind.clone()],
        states: vec![State::Waiting],
        sleeping: Some(true),
        without_queued: true,
        ignores_total: true,
        ..Filter::default()
    }
}
