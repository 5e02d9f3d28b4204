//! A task's right to run in the store, for as long as one loop runs it (Rule 30).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::commands::{Halt, LoopCommands};
use super::last::Ending;
use crate::checkpoint::envelope;
use crate::error::one_line;
use crate::mutex::Mutex;
use crate::rules::branch::{Header, Wait};
use crate::rules::claim::Spec;
use crate::rules::ids::{Name, SessionId};
use crate::rules::lease::Epoch;
use crate::rules::time::Time;
use crate::store::client::poll_claims::held_by_poll;
use crate::store::client::{Client, session_text};
use crate::store::{
    Action, Answer, Change, Checkpoint, Claim, Command, End, Held, Offer, Sleep, Suspect, Work,
    Write,
};

/// How a task of a kind in [`Mode::External`](crate::Mode::External) has come to this node.
#[derive(Clone, Debug)]
pub(crate) struct Arrival {
    pub(crate) client: Arc<Client>,
    /// The epoch of a poll's claim, which spares the task its own.
    pub(crate) poll_claim: Option<Epoch>,
    /// The run is not in gossip yet.
    pub(crate) is_quiet: bool,
    /// A session that has handed it over, or has died.
    pub(crate) over: Option<SessionId>,
    /// The only evidence that `over` has died is that its port refuses connections.
    pub(crate) follows_refusal: bool,
    /// The cluster did not know the run.
    pub(crate) fresh: bool,
    /// No other live node claims the task.
    pub(crate) is_sole: bool,
    /// A node in another mode wrote its checkpoint.
    pub(crate) foreign: bool,
    /// The runs that may need a row before the claim (Rule 43): the task's children, and then itself.
    pub(crate) without_rows: Vec<Spec>,
    /// The store keeps its record for so long after its end.
    pub(crate) retention: Duration,
    /// Gossip resolves a conflict within this time, if the two nodes can reach each other.
    pub(crate) settles_in: Duration,
}

/// One loop's hold on its run in the store. The store's answers reach the loop through its `LoopCommands`.
#[derive(Debug)]
pub(crate) struct RowLease {
    pub(super) arrival: Arrival,
    spec: Spec,
    /// The epoch under which the loop began, by gossip.
    lease: Epoch,
    commands: watch::Sender<LoopCommands>,
    stopping: CancellationToken,
    /// A claim is unanswered, and may have succeeded.
    is_claiming: AtomicBool,
    /// The run may lack a row, until its first claim is answered.
    is_importing: AtomicBool,
    /// [`Arrival::is_sole`] has been true since the task started. Only then may it sleep in the store.
    pub(super) is_sole: AtomicBool,
    /// The last backoff: the step of the state that it follows, and when it began.
    backoff: Mutex<Option<(u64, u64, Wait)>>,
    /// Cancelled when the store has answered [`RowLease::release`].
    released: CancellationToken,
}

impl RowLease {
    pub(super) fn new(
        arrival: Arrival,
        spec: Spec,
        commands: watch::Sender<LoopCommands>,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        let lease = commands.borrow().lease.epoch;
        if arrival.poll_claim.is_some() {
            commands.send_modify(|commands| commands.token = arrival.poll_claim);
        }
        Arc::new(Self {
            is_sole: AtomicBool::new(arrival.is_sole),
            is_importing: AtomicBool::new(!arrival.without_rows.is_empty()),
            arrival,
            spec,
            lease,
            commands,
            stopping,
            is_claiming: AtomicBool::new(false),
            backoff: Mutex::default(),
            released: CancellationToken::new(),
        })
    }

    pub(super) fn client(&self) -> &Client {
        &self.arrival.client
    }

    /// Asks for the right to run, with the checkpoint that gossip has brought. Also returns the
    /// crashes that the store counts against the run.
    pub(super) async fn claim(
        &self,
        has: Option<&Header>,
        over: Option<String>,
        revives: bool,
    ) -> (Answer, Option<Suspect>) {
        if let Some(epoch) = self.arrival.poll_claim {
            return (Answer::Holds(epoch), None);
        }
        if self.is_importing() {
            Box::pin(self.reserve_rows()).await;
        }
        let offer = has.map(|header| Offer {
            writer: (!self.arrival.foreign).then(|| session_text(&header.writer)),
            lease: header.position.epoch.0,
            seq: header.position.seq,
        });
        let (work, lease, fresh) = (Work::of(&self.spec), self.lease.0, self.arrival.fresh);
        let claim = Claim { work, lease, over, offer, fresh, revives };
        self.is_claiming.store(true, Ordering::Release);
        let (answer, suspect) = self.client().claim(self.write(Change::Claim(claim))).await;
        self.is_claiming.store(false, Ordering::Release);
        self.is_importing.store(false, Ordering::Release);
        if let Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _) = answer {
            self.commands.send_modify(|commands| commands.token = Some(epoch));
        }
        (answer, suspect)
    }

    pub(super) fn is_importing(&self) -> bool {
        self.is_importing.load(Ordering::Acquire)
    }

    /// A claim would create a row without the run's limit. The children come first, because a store
    /// ends a new child of a cancelled run without its undos.
    async fn reserve_rows(&self) {
        let (client, mut health_rx) = (self.client(), self.client().watch_health());
        for specs in self.arrival.without_rows.chunks(256) {
            let reserve =
                || Vec::from_iter(specs.iter().map(|spec| client.reserve_row(spec, false)));
            while futures_util::future::try_join_all(reserve()).await.is_err() {
                super::changed(&mut health_rx).await;
            }
        }
    }

    /// Tells the store that the task begins or ceases to wait. The future completes with the answer;
    /// the command is sent even if the future is dropped.
    pub(super) fn report_wait(
        self: &Arc<Self>,
        is_waiting: bool,
    ) -> impl Future<Output = ()> + use<> {
        self.report(Action::Waiting { held: self.held(), is_waiting })
    }

    /// Tells the store that the task waits for its turn among the suspects. Does not wait.
    pub(super) fn report_wait_for_turn(self: &Arc<Self>) {
        drop(self.report(Action::AwaitTurn(self.held())));
    }

    fn report(self: &Arc<Self>, action: Action) -> impl Future<Output = ()> + use<> {
        let (reply, answer) = oneshot::channel();
        if self.commands.borrow().token.is_some() {
            let row_lease = Arc::clone(self);
            let command = Command::new(self.spec.name.clone(), self.spec.run.uuid, action);
            self.client().send(command, move |answer| _ = reply.send(row_lease.heed(&answer)));
        }
        async { _ = answer.await }
    }

    /// Stores a checkpoint; without one, only asks whether the right stands. Does not wait.
    pub(crate) fn keep(self: &Arc<Self>, state: Option<(&Header, &Bytes)>) {
        if self.commands.borrow().token.is_none() {
            return;
        }
        let checkpoint = state.and_then(|state| self.pack_with_backoff(state));
        let position = state.filter(|_| checkpoint.is_some()).map(|(header, _)| header.position);
        let keep = Change::Keep { held: self.held(), checkpoint, release: false };
        let row_lease = Arc::clone(self);
        self.client().send(self.write(keep), move |answer| {
            if row_lease.heed(&answer) && position.is_some() {
                row_lease.commands.send_modify(|commands| commands.acknowledged = position);
            }
        });
    }

    /// Asks whether the right stands, unless a write is about to tell. Does not wait.
    pub(super) fn recheck(self: &Arc<Self>) {
        if !self.client().has_pending(&self.spec.name) {
            self.keep(None);
        }
    }

    /// Asks whether the right stands, and waits for the answer.
    pub(super) async fn check(&self) {
        let keep = Change::Keep { held: self.held(), checkpoint: None, release: false };
        self.heed(&self.client().ask(self.write(keep)).await);
    }

    /// Whether this loop has, or is asking for, the right to run `run`.
    pub(super) fn holds(&self, run: Uuid) -> bool {
        self.spec.run.uuid == run
            && (self.commands.borrow().token.is_some() || self.is_claiming.load(Ordering::Acquire))
    }

    /// Gives the right up, with the last state. Does not wait.
    pub(crate) fn release(&self, final_checkpoint: Option<&(Header, Bytes)>) {
        let holds = self.commands.borrow().token.is_some();
        if !holds && !self.is_claiming.swap(false, Ordering::AcqRel) {
            return;
        }
        // Until the answer to the claim, the state is what gossip brought, which the store may have refused.
        let final_checkpoint =
            final_checkpoint.filter(|(header, _)| holds && header.position.epoch >= self.lease);
        let checkpoint =
            final_checkpoint.and_then(|(header, state)| self.pack_with_backoff((header, state)));
        let keep = Change::Keep { held: self.held(), checkpoint, release: true };
        let released = self.released.clone();
        self.client().send(self.write(keep), move |_| released.cancel());
        self.commands.send_modify(|commands| commands.token = None);
    }

    /// Completes when the store has the last state of a loop that has stopped. None if no answer
    /// is to be expected.
    pub(super) fn releasing(&self) -> Option<impl Future<Output = ()> + use<>> {
        let client = self.client();
        let is_expected = client.has_pending(&self.spec.name) && client.trouble().is_none();
        is_expected.then(|| self.released.clone().cancelled_owned())
    }

    /// Names the signals that the end of the run consumes.
    pub(super) async fn note_last_reads(&self, ids: Vec<i64>) {
        if !ids.is_empty() {
            let action = Action::LastReads { held: self.held(), ids };
            let command = Command::new(self.spec.name.clone(), self.spec.run.uuid, action);
            self.client().ask(command).await;
        }
    }

    /// Ends the run. A failed run keeps its last state, and a finished run its [`Ending`]. False
    /// if the store has refused this copy.
    pub(super) async fn end(
        &self,
        end: End,
        last: Option<(&Header, &Bytes)>,
        ending: Ending,
        retention: Option<Duration>,
    ) -> bool {
        let checkpoint = match end {
            End::Finished(_) => ending.encode().map(|bytes| Checkpoint { seq: 0, bytes }),
            _ => last.and_then(pack),
        };
        let (held, retention) = (Some(self.held()), retention.unwrap_or(self.arrival.retention));
        let change = Change::End { held, end: end.clone(), checkpoint, retention };
        match self.client().ask(self.write(change)).await {
            Answer::Ended(stands, _) if stands == end => {
                self.commands.send_modify(|commands| commands.token = None);
                true
            }
            // A cancelled run with undos keeps its right, and stops for them.
            refusal => {
                self.heed(&refusal);
                false
            }
        }
    }

    /// Gives the task to the store until the delay is over, in place of a release. The future tells
    /// whether the store has accepted; the command is sent even if the future is dropped.
    pub(super) fn sleep(
        &self,
        state: (&Header, &Bytes),
        delay: Duration,
        (listens, signals): (bool, Vec<Name>),
        error: Option<String>,
    ) -> impl Future<Output = bool> + use<> {
        let (reply, answer) = oneshot::channel();
        if let Some(checkpoint) = self.pack_with_backoff(state) {
            let action = Action::Sleep(Sleep {
                held: self.held(),
                checkpoint,
                delay,
                listens,
                signals,
                error,
            });
            self.commands.send_modify(|commands| commands.token = None);
            let command = Command::new(self.spec.name.clone(), self.spec.run.uuid, action);
            self.client().send(command, |answer| drop(reply.send(answer)));
        }
        async { matches!(answer.await, Ok(Answer::Holds(_))) }
    }

    /// Passes a new epoch on to the loop, or stops it at once. False if the store has refused this copy.
    fn heed(&self, answer: &Answer) -> bool {
        // The loop has ended meanwhile.
        if self.commands.borrow().token.is_none() {
            return false;
        }
        let then = match answer {
            Answer::Holds(epoch) => {
                self.commands
                    .send_if_modified(|commands| commands.token.replace(*epoch) != Some(*epoch));
                return true;
            }
            Answer::HeldBy(owner) => format!("{owner} owns the task"),
            Answer::Ended(..) => "the run has ended".to_owned(),
            _ => "the store has a different run under this name, or no record".to_owned(),
        };
        let name = &self.spec.name;
        tracing::warn!(target: "handover::store", ?name, "the store has refused this copy of the task, so the copy stops: {}", one_line(then));
        self.stopping.cancel();
        self.commands.send_modify(|commands| {
            (commands.token, commands.is_urgent) = (None, true);
            commands.stop(Halt::By(Time::ZERO));
        });
        false
    }

    /// Notes the backoff that follows the state of step `seq`, from `began_ms` on.
    pub(super) fn note_backoff(&self, seq: u64, began_ms: u64, wait: Wait) {
        *self.backoff.lock() = Some((seq, began_ms, wait));
    }

    fn pack_with_backoff(&self, (header, state): (&Header, &Bytes)) -> Option<Checkpoint> {
        let backoff = *self.backoff.lock();
        match backoff.filter(|(seq, ..)| *seq == header.position.seq) {
            Some((_, wall_ms, wait)) => {
                pack((&Header { wall_ms, wait: Some(wait), ..header.clone() }, state))
            }
            None => pack((header, state)),
        }
    }

    fn held(&self) -> Held {
        let epoch = self.commands.borrow().token.unwrap_or_default();
        match self.arrival.poll_claim {
            Some(_) => held_by_poll(epoch),
            None => Held { lease: self.lease.0, epoch },
        }
    }

    fn write(&self, change: Change) -> Write {
        Write { name: self.spec.name.clone(), run: self.spec.run.uuid, change }
    }
}

/// None for no state that a loop has kept: it checks the same limits.
fn pack((header, state): (&Header, &Bytes)) -> Option<Checkpoint> {
    let bytes = envelope::encode(header, state).ok()?;
    Some(Checkpoint { seq: header.position.seq, bytes: bytes.into() })
}
