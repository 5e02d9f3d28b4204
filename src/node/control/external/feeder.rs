//! Brings the store's work into the cluster: tasks that wait, and tasks whose nodes are all gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::retention;
use super::stale_claims::is_on_node;
use crate::clock::SharedClock;
use crate::node::control::Control;
use crate::node::shared::board::Board;
use crate::node::shared::command::Command;
use crate::node::shared::control_loop::{ControlLoop, Read};
use crate::node::shared::records::ended;
use crate::node::wire::{Answer, Query};
use crate::registry::{Entry, TaskState};
use crate::rules::absence::{Absences, Heard};
use crate::rules::claim::{Spec, Want};
use crate::rules::compat::Feature;
use crate::rules::ids::{Kind, Name};
use crate::rules::io::Gone;
use crate::rules::machine::Own;
use crate::rules::mode::Mode;
use crate::rules::time::Time;
use crate::store::client::{self, Client, session_text};
use crate::store::heartbeats::QUICK_BEAT;
use crate::store::{self, Admitted, Assigned, End, MAX_WOKEN, Poll, Work, Write};
use crate::task::changed;
use crate::task::signals::report_unread;

/// Between two regular beats; also the longest that work waits if no notification tells of it.
const BEAT: Duration = Duration::from_secs(1);
/// Runs on their way from the store to a node, at most.
const AT_ONCE: usize = 256;
/// Every so many beats the runs that nobody holds are looked at again, in case gossip has dropped one.
const REVIEW: u32 = 60;
/// The same review, this many beats after a failed poll or claim. That request may still reach the store, and give this
/// node runs that the node never learns of. Also after a task has lost to another claim.
const REVIEW_AFTER_FAILURE: u32 = 4;
/// Every so many beats a node checks whether nodes without a link to it have got its tasks.
const REVIEW_UNLINKED: u32 = 10;
/// The first and the longest pause before a run that no node has taken is offered again.
const AGAIN: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// The shortest time between two polls of a node that has no capacity, and only looks for commands.
const WHILE_FULL: Duration = Duration::from_millis(200);
/// A task that runs holds its record. So if the store hands that task out, the task is moving, or this
/// node has not yet learnt that it sleeps or has failed. The feeder waits this long for the news.
const NEWS: Duration = Duration::from_secs(2);
/// After a stall this long, the store may have given this node's runs to other nodes.
const STALL: Duration = Duration::from_secs(5);
/// The cluster has so long to answer.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Feeder {
    pub(super) client: Arc<Client>,
    /// Weak, since the node ends with its last handle.
    pub(super) commands: mpsc::WeakSender<Command>,
    pub(super) board: Arc<Board>,
    pub(super) clock: SharedClock,
    pub(super) freed: Arc<Notify>,
    /// Sessions that had certainly ended when this node started.
    pub(super) predecessors: Arc<[String]>,
}

/// The runs that this session keeps and the cluster does not have yet.
#[derive(Default)]
struct Placing {
    /// Each with its kind, its run, and the time since when.
    kinds: BTreeMap<Name, (Kind, Uuid, Instant)>,
    tasks: JoinSet<(Name, Option<Placed>)>,
    /// Names of which the store has handed out a later run meanwhile.
    again: BTreeSet<Name>,
    /// Pending releases of claims that no task uses. A poll with `again` then fetches those runs.
    releases: JoinSet<()>,
}

/// The result of offering a run to the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Placed {
    /// The cluster has the run.
    Taken,
    /// The run has lost its slot to another task. If this node kept the run, other nodes would give
    /// their next free slots to tasks that are behind it in the queue.
    NoSlot,
    /// This node's view of the run may be out of date, and the store has to check that a node holds it.
    Doubtful,
}

/// The reason why the store has assigned a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The run was queued, or its nodes are gone.
    Waiting,
    Retried,
    Woken,
}

impl Placing {
    /// Forgets a run. If the run has no slot, the next poll returns it to the store, which offers it
    /// first to any node with capacity.
    fn finish(&mut self, (name, placed): (Name, Option<Placed>), poll: &mut Poll) {
        self.kinds.remove(&name);
        poll.again |= self.again.remove(&name);
        poll.again |= matches!(placed, Some(Placed::NoSlot | Placed::Doubtful));
    }
}

/// The feeder's memory from beat to beat.
#[derive(Default)]
struct Beats {
    absences: Absences,
    until_review: u32,
    /// A poll has failed since the last review.
    may_have_late_poll: bool,
    /// The time of the last failed write, as of the last beat.
    write_failed_at: Option<Instant>,
    /// Bit N is set if a write failed, or a task lost to another claim, N beats ago.
    setbacks: u32,
    /// Peers would take this node for dead if a firewall refused in its name.
    may_seem_dead: bool,
    has_tasks: bool,
    /// Since the last review of the paused tasks, a node without a link has polled, or the store has
    /// assigned a run that is paused only in gossip.
    doubts_pauses: bool,
    paused_review: Option<AbortOnDropHandle<Option<()>>>,
    claims_review: Option<AbortOnDropHandle<Option<()>>>,
    /// The last beat that was answered: when it was sent, and the store's generation.
    last: Option<(Time, u64)>,
}

impl Feeder {
    /// Polls until the node ends.
    pub(crate) async fn run(self) {
        self.feed().await;
    }

    async fn feed(&self) -> Option<()> {
        let (mut placing, mut beats) = (Placing::default(), Beats::default());
        let (mut wakes, mut views) = (self.client.wakes(), self.board.views());
        let (mut poll, mut next_beat, mut next_work) = (Poll::default(), Instant::now(), None);
        poll.evict = self.predecessors.to_vec();
        // The store may have work that this node had no room for.
        let mut has_more = true;
        // The store may have a command for this node, and when the node may ask next.
        let (mut has_news, mut next_news) = (false, Instant::now());
        let (mut has_failed, mut next_quick) = (false, Instant::now());
        loop {
            while let Some(placed) = placing.tasks.try_join_next() {
                placing.finish(placed.ok()?, &mut poll);
            }
            while placing.releases.try_join_next().is_some() {
                (poll.again, has_more) = (true, true);
            }
            let is_regular = Instant::now() >= next_beat;
            let (lacks_kinds, mut claims) = self.ask_for_work(&placing, &mut poll).await?;
            poll.beat = is_regular || (self.beats_quickly(&beats) && Instant::now() >= next_quick);
            let is_due = (poll.room > 0 && has_more) || (has_news && Instant::now() >= next_news);
            if poll.beat || (is_due && self.client.trouble().is_none()) {
                (has_news, next_news) = (false, Instant::now() + WHILE_FULL);
                let sent = self.clock.boot();
                next_beat = if is_regular { Instant::now() + BEAT } else { next_beat };
                wakes.mark_unchanged();
                // A claim waits for the store's disk and standby, which must not delay a heartbeat.
                if poll.beat || !poll.evict.is_empty() {
                    claims.clear();
                }
                match self.client.poll(&poll, &claims).await {
                    Ok(Assigned {
                        polled,
                        retried,
                        woken,
                        cancelled,
                        commands,
                        clock_us: _,
                        signalled,
                        unawaited: _,
                        unread,
                        admitted,
                        earlier_claims,
                        controls_version,
                        ended: _,
                    }) => {
                        if poll.beat {
                            self.client.heartbeats.record(&polled.beats, sent, self.clock.boot());
                            next_quick = Instant::now() + QUICK_BEAT;
                        }
                        // After a failure, the next poll finds the same difference.
                        let knows_controls = controls_version == self.board.controls.version()
                            || self.board.controls.refresh(&self.client).await.is_ok();
                        if let Some(release) = self.release_lost_claims(earlier_claims).await? {
                            placing.releases.spawn(async { drop(release.await) });
                        }
                        let of = |kind| polled.runs.iter().filter(|run| run.2.kind == kind).count();
                        has_news = woken.len() >= MAX_WOKEN;
                        has_more = lacks_kinds
                            || polled.runs.len() >= poll.room
                            || poll.kinds.iter().any(|(kind, room)| of(kind.clone()) >= *room);
                        next_work = polled.next.map(|next| Instant::now() + next.min(BEAT));
                        let is_review = poll.again && beats.until_review == 0;
                        (poll.again, poll.evict) = (false, Vec::new());
                        // The lost answer to a poll may have named any task. That poll can reach the
                        // store as late as the next review.
                        let may_miss_signals = std::mem::take(&mut has_failed)
                            || (is_review && std::mem::take(&mut beats.may_have_late_poll));
                        let signalled = (!may_miss_signals).then_some(signalled);
                        if signalled.as_ref().is_none_or(|names| !names.is_empty()) {
                            self.read(move |it| it.runner.refresh_signals(signalled.as_deref()))
                                .await?;
                        }
                        for it in unread {
                            report_unread(&it.name, it.kind.as_ref(), it.signals);
                        }
                        if !cancelled.is_empty() {
                            self.read(|control| control.drop_cancelled(cancelled)).await?;
                        }
                        beats.doubts_pauses |= self.obey(commands, &polled.runs).await?;
                        let mut admitted = admitted.into_iter();
                        for (name, run, work) in polled.runs {
                            let Admitted { key, waited, epoch } =
                                admitted.next().unwrap_or_default();
                            if let Some(epoch) = epoch {
                                let claimed = (name.clone(), run);
                                self.client.keep_poll_claim(claimed, &work.kind, epoch, sent);
                                // A task's own claim waits for the controls (Rule 34).
                                if !knows_controls {
                                    drop(self.client.return_poll_claim(&name, run));
                                }
                            }
                            if let Some(waited) = waited {
                                self.board.samples.started(
                                    &work.kind,
                                    self.clock.wall_ms(),
                                    waited,
                                );
                            }
                            let origin = match () {
                                () if retried.contains(&name) => Origin::Retried,
                                () if woken.contains(&name) => Origin::Woken,
                                () => Origin::Waiting,
                            };
                            self.begin(&mut placing, (name, run, work), key, (origin, sent));
                        }
                        if is_regular {
                            let heard = (sent, polled.generation);
                            self.beat(&mut beats, polled.beats, heard, &mut poll).await?;
                        }
                    }
                    Err(_) => {
                        (poll.again, has_failed, next_work) = (true, true, None);
                        (beats.until_review, beats.may_have_late_poll) =
                            (REVIEW_AFTER_FAILURE, true);
                    }
                }
            }
            let is_placing = !placing.tasks.is_empty();
            tokio::select! {
                biased;
                () = sleep_until(next_beat) => {}
                () = sleep_until(next_quick), if self.beats_quickly(&beats) => {}
                () = self.client.heartbeats.task_starts.notified(), if !beats.has_tasks => {
                    beats.has_tasks = true;
                }
                () = changed(&mut wakes) => (has_more, has_news) = (true, self.client.has_ledger()),
                () = sleep_until(next_news), if has_news && next_news > Instant::now() => {}
                () = sleep_until(next_work.unwrap_or(next_beat)), if next_work.is_some() => {
                    (has_more, has_news, next_work) = (true, self.client.has_ledger(), None);
                }
                placed = placing.tasks.join_next(), if is_placing && has_more => {
                    placing.finish(placed?.ok()?, &mut poll);
                }
                () = self.freed.notified(), if has_more => {}
                () = changed(&mut views), if has_more && poll.room == 0 => {}
            }
        }
    }

    /// Passes on the commands of a poll. An assigned run that is paused only in gossip gets its pause
    /// written to its row, which answers with a later resume if it has one. Returns whether there
    /// was such a run.
    async fn obey(
        &self,
        commands: Vec<store::Command>,
        runs: &[(Name, Uuid, Work)],
    ) -> Option<bool> {
        let is_paused = |name: &Name| {
            self.board.registry.get(name).is_some_and(|it| it.state == TaskState::Paused)
                && self.client.versions_commands()
                && commands.iter().all(|command| command.name != *name)
        };
        let paused = runs.iter().filter(|(name, ..)| is_paused(name));
        let paused: Vec<_> = paused.map(|(name, run, _)| (name.clone(), *run)).collect();
        if commands.is_empty() && paused.is_empty() {
            return Some(false);
        }
        self.read(move |control| {
            control.obey_rows(commands);
            paused.iter().for_each(|(name, run)| control.store_pause(name, *run));
            !paused.is_empty()
        })
        .await
    }

    /// Whether the node also beats between its regular beats, so that a firewall cannot cost it its tasks.
    fn beats_quickly(&self, beats: &Beats) -> bool {
        beats.may_seem_dead && beats.has_tasks && self.client.trouble().is_none()
    }

    /// Notes in a poll how many runs this node could take, of all kinds and of each. Returns whether
    /// the poll omits a kind, which it does if the node takes not even sleepers of that kind. Also
    /// returns how many runs of each of its kinds the poll may claim.
    async fn ask_for_work(&self, placing: &Placing, poll: &mut Poll) -> Option<(bool, Vec<usize>)> {
        let (all, mut kinds, takes_sleepers, shares) = self
            .read(|control| {
                control.count_idle();
                let Control { machine, runner, .. } = &*control;
                let (all, kinds) = machine.room_in(Mode::External);
                let all = all.min(machine.config().max_names.saturating_sub(machine.names()));
                let shares =
                    kinds.iter().map(|(kind, _)| (kind.clone(), control.share_of_poll(kind)));
                let shares: BTreeMap<_, _> = shares.collect();
                let kinds =
                    kinds.into_iter().map(|(kind, room)| (runner.queued(&kind), kind, room));
                (all, kinds.collect::<Vec<_>>(), machine.takes_sleepers(), shares)
            })
            .await?;
        let coming = placing.kinds.values().filter(|(.., since)| since.elapsed() < BEAT).count();
        let all = all.saturating_sub(coming).min(AT_ONCE);
        // Runs that no node may take keep only their own kind waiting.
        for (queued, kind, room) in &mut kinds {
            let on_the_way = placing.kinds.values().filter(|(of, ..)| of == kind).count();
            *queued += on_the_way;
            *room = (*room).min(AT_ONCE).saturating_sub(on_the_way).min(all);
        }
        // A ledger applies the pauses itself.
        if !self.client.has_ledger() {
            let controls = self.board.controls.get();
            kinds.retain(|(_, kind, _)| !controls.paused_kinds.contains_key(kind));
        }
        let known = kinds.len();
        kinds.retain(|(queued, _, room)| *room > 0 || (takes_sleepers && *queued < MAX_WOKEN));
        poll.kinds = kinds.into_iter().map(|(_, kind, room)| (kind, room)).collect();
        poll.room = all.min(poll.kinds.iter().map(|(_, room)| room).sum());
        let share = |(kind, room): &(Kind, usize)| shares.get(kind).map_or(0, |it| *it.min(room));
        Some((poll.kinds.len() < known, poll.kinds.iter().map(share).collect()))
    }

    /// Draws the conclusions from a beat, and notes in the next poll what the store is to do about them.
    async fn beat(
        &self,
        state: &mut Beats,
        beats: Vec<(String, u64)>,
        (sent, generation): (Time, u64),
        next: &mut Poll,
    ) -> Option<()> {
        let may_review = state.claims_review.as_ref().is_none_or(AbortOnDropHandle::is_finished);
        let view = move |it: &mut Control| {
            it.runner.note_sole_claims(|name| it.machine.own(name).is_some_and(Own::is_sole));
            let (known_dead, has_tasks) = (it.machine.config().known_dead, it.runner.has_holds());
            (
                it.heard(),
                it.silence_floor,
                it.machine.older_node(Feature::LargePayloads),
                known_dead,
                has_tasks,
                it.shutdown.draining.is_some(),
                if may_review { it.take_relinked() } else { BTreeSet::new() },
                it.external.as_mut().is_some_and(|it| std::mem::take(&mut it.has_lost_task)),
            )
        };
        let (heard, silence_floor, older, known_dead, has_tasks, is_draining, relinked, has_lost) =
            self.read(view).await?;
        (state.may_seem_dead, state.has_tasks) = (known_dead && heard.len() > 1, has_tasks);
        let patience = u32::try_from(silence_floor.as_secs()).unwrap_or(u32::MAX).max(2);
        // An eviction skips locked rows, so the first one may have left some.
        let of = |session: &str| match self.predecessors.iter().any(|it| it == session) {
            true => Heard::Ended,
            false => heard.get(session).copied().unwrap_or(Heard::Missed),
        };
        let roll = state.absences.look(beats, patience, of);
        for session in &roll.evict {
            tracing::info!(target: "handover::store", session = crate::error::one_line(session), "a session is gone, so other nodes may take over its tasks");
        }
        let last = state.last.replace((sent, generation));
        let has_failed_over = last.is_some_and(|(_, before)| before != generation);
        let was_absent = last.is_some_and(|(before, _)| sent.since(before) >= BEAT * 2);
        state.until_review = state.until_review.checked_sub(1).unwrap_or(REVIEW - 1);
        (next.evict, next.again) = (roll.evict, has_failed_over || state.until_review == 0);
        let failed_at = self.client.write_failed_at();
        let has_failed = std::mem::replace(&mut state.write_failed_at, failed_at) != failed_at;
        state.setbacks = (state.setbacks << 1) | u32::from(has_failed || has_lost);
        next.again |= (state.setbacks >> REVIEW_AFTER_FAILURE) & 1 == 1;
        let is_alone = heard.iter().filter(|(_, it)| **it == Heard::Present).count() == 1;
        // Only the store can give the stopped tasks to those nodes, which need not wait for the others.
        next.again |= is_draining && is_alone && roll.is_cut;
        if state.paused_review.as_ref().is_none_or(AbortOnDropHandle::is_finished)
            && std::mem::take(&mut state.doubts_pauses)
        {
            let review = tokio::spawn(self.clone().review_paused());
            state.paused_review = Some(AbortOnDropHandle::new(review));
        }
        state.doubts_pauses |= roll.is_cut;
        if !relinked.is_empty() {
            let review = tokio::spawn(self.clone().review_claims(relinked));
            state.claims_review = Some(AbortOnDropHandle::new(review));
        }
        let is_review = state.until_review.is_multiple_of(REVIEW_UNLINKED);
        // Nodes that have never met this node take its tasks only after `patience` polls without a beat.
        let is_partitioned =
            roll.is_cut && (is_review || heard.values().any(|it| *it != Heard::Present));
        if has_failed_over || was_absent || is_partitioned {
            // A task in a long step writes nothing, and would not learn that it has been given away.
            self.read(|control| control.runner.check_holds()).await?;
        }
        let present = heard.into_iter().filter(|(_, heard)| *heard == Heard::Present);
        self.client.saw(sent, present.map(|(session, _)| session).collect::<BTreeSet<_>>(), older);
        Some(())
    }

    fn begin(
        &self,
        placing: &mut Placing,
        (name, run, work): (Name, Uuid, Work),
        key: Option<Name>,
        (origin, polled): (Origin, Time),
    ) {
        if let Some((_, placed, _)) = placing.kinds.get(&name) {
            if self.client.has_poll_claim(&name, run) {
                placing.releases.spawn(self.client.return_poll_claim(&name, run));
            }
            placing.again.extend((*placed != run).then_some(name));
            return;
        }
        match work.into_spec(name.clone(), run).map(|spec| spec.with_key(key)) {
            Ok(spec) => {
                placing.kinds.insert(name.clone(), (spec.kind.clone(), run, Instant::now()));
                let feeder = self.clone();
                placing
                    .tasks
                    .spawn(async move { (name, feeder.place(spec, origin, polled).await) });
            }
            Err(why) => {
                tracing::error!(target: "handover::store", ?name, "a task from the store cannot start, and is marked as failed: {why}");
                drop(self.client.return_poll_claim(&name, run));
                self.client.send(
                    Write { name, run, change: ended(End::Failed(why), client::retention(None)) },
                    drop,
                );
            }
        }
    }

    /// Offers a run to the cluster, with backoff. None if this node has ended.
    async fn place(&self, spec: Spec, origin: Origin, polled: Time) -> Option<Placed> {
        if self.start_claimed(&spec, polled).await? {
            return Some(Placed::Taken);
        }
        let is_retried = origin == Origin::Retried;
        let (mut pause, began) = (AGAIN[0], Instant::now());
        let mut changes = self.board.registry.changes_of(&spec.name);
        let may_be_stale = |state| match state {
            TaskState::Running => self.client.has_ledger(),
            // The attempt before the retry may have failed before gossip reported its start.
            TaskState::Starting | TaskState::Released => origin != Origin::Waiting,
            _ => false,
        };
        // The failure in gossip may predate a retry that this node has missed. If instead a failover
        // has lost it, the run fails again, because only its task loop writes the state for a retry.
        let may_be_retried = |it: &Entry| is_retried || (it.in_store && self.client.has_ledger());
        let mut last_turn = polled;
        loop {
            let now = self.clock.boot();
            if now.since(std::mem::replace(&mut last_turn, now)) > STALL {
                return Some(Placed::Doubtful);
            }
            match self.board.registry.get(&spec.name) {
                // Offering an outdated run for ever would keep the name's later runs waiting.
                Some(entry) if entry.run.uuid > spec.run.uuid && began.elapsed() >= NEWS => {
                    return Some(Placed::Doubtful);
                }
                Some(entry) if entry.run.uuid != spec.run.uuid => {
                    if entry.run.uuid < spec.run.uuid && is_on_node(entry.state) {
                        if let Ok(open) = timeout_at(began + NEWS, changes.next()).await {
                            open.ok()?;
                            continue;
                        }
                        self.forget_claim(entry.clone()).await?;
                    }
                    self.clear_away(entry, &spec).await;
                }
                Some(entry) if may_be_stale(entry.state) => {
                    match timeout_at(began + NEWS, changes.next()).await {
                        Ok(open) => open.ok()?,
                        Err(_) => {
                            if origin == Origin::Woken && is_on_node(entry.state) {
                                self.forget_claim(entry).await?;
                            }
                            return Some(Placed::Doubtful);
                        }
                    }
                    continue;
                }
                Some(entry) if entry.state == TaskState::Waiting => {}
                Some(entry) if !entry.state.is_ended() => return Some(Placed::Taken),
                Some(entry) if entry.state == TaskState::Failed && may_be_retried(&entry) => {}
                // A node has ended the run without knowing of its undos.
                Some(entry)
                    if entry.state == TaskState::Cancelled
                        && is_retried
                        && self.is_undoing(&spec).await => {}
                Some(entry) if self.store_end(&entry, &spec.kind).await? => {
                    return Some(Placed::Taken);
                }
                _ => {}
            }
            let run = self.request(|reply| match origin {
                Origin::Woken => Command::Wake { spec: spec.clone(), reply },
                _ => Command::Run { spec: spec.clone(), again: true, reply },
            });
            if let Ok(answer) = timeout(PATIENCE, run).await
                && answer?.is_ok_and(|run| run.uuid == spec.run.uuid)
            {
                return Some(Placed::Taken);
            }
            // A node with capacity keeps the run: its next poll would only fetch the run again.
            if began.elapsed() >= BEAT && !self.has_slot_for(spec.kind.clone()).await? {
                return Some(Placed::NoSlot);
            }
            // The end of the name's previous run cuts the pause short, but not below its minimum.
            sleep(AGAIN[0]).await;
            if self.board.registry.get(&spec.name).is_some_and(|it| !it.state.is_ended()) {
                let _ = timeout(pause - AGAIN[0], changes.next()).await;
            } else {
                sleep(pause - AGAIN[0]).await;
            }
            pause = (pause * 2).min(AGAIN[1]);
        }
    }

    async fn is_undoing(&self, spec: &Spec) -> bool {
        let row = self.client.describe(&spec.name).await;
        row.is_ok_and(|row| row.is_some_and(|it| it.run == spec.run.uuid && it.is_undoing))
    }

    async fn has_slot_for(&self, kind: Kind) -> Option<bool> {
        let (_, kinds) = self.read(|control| control.machine.room_in(Mode::External)).await?;
        Some(kinds.iter().any(|(of, slots)| *of == kind && *slots > 0))
    }

    /// Cancels an earlier run that stands still in the way. The store has ended it, and it writes nothing to learn of that.
    async fn clear_away(&self, Entry { name, run, state, .. }: Entry, next: &Spec) {
        let stands =
            matches!(state, TaskState::Paused | TaskState::Parked | TaskState::Quarantined);
        if stands && run.uuid < next.run.uuid {
            let want = Want::CancelWithoutUndo;
            let cancel = |reply| Command::Want { name, run: Some(run), want, reply };
            let _ = timeout(PATIENCE, self.request(cancel)).await;
        }
    }

    /// Tells the store of an end that it has forgotten, or never learnt of. False if gossip has lost the end too.
    async fn store_end(&self, entry: &Entry, kind: &Kind) -> Option<bool> {
        let (name, run, kind) = (entry.name.clone(), entry.run, kind.clone());
        let end = match entry.state {
            TaskState::Cancelled => End::Cancelled,
            TaskState::Failed => End::Failed(crate::error::one_line(&entry.note)),
            TaskState::Finished => match self.output(entry).await {
                // An output that gossip cannot carry is empty there.
                Some(output) if !output.is_empty() => End::Finished(output),
                _ => return Some(false),
            },
            _ => return Some(false),
        };
        let kept = self.read(move |control| retention(control.machine.config(), &kind)).await?;
        self.client.ask(Write { name, run: run.uuid, change: ended(end, kept) }).await;
        Some(true)
    }

    async fn output(&self, entry: &Entry) -> Option<bytes::Bytes> {
        for attempt in 0..=entry.replicas.len() + 1 {
            let query = Query::Output { name: entry.name.clone(), run: entry.run };
            let asked = self.request(|reply| Command::Ask { query, attempt, reply });
            if let Ok(Some(Some(Answer::Output(output)))) = timeout(BEAT, asked).await {
                return Some(output);
            }
        }
        None
    }

    pub(super) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Control) -> R + Send + 'static,
    ) -> Option<R> {
        let read = |control: &mut dyn ControlLoop| Control::behind(control).map(read);
        self.request(|reply| Command::Read(Read::new(read, reply))).await?
    }

    /// None once the node has ended.
    pub(super) async fn request<R>(
        &self,
        command: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Option<R> {
        let (reply, answer) = oneshot::channel();
        self.commands.upgrade()?.send(command(reply)).await.ok()?;
        answer.await.ok()
    }
}

impl Control {
    /// Gossip's word on each session that it knows.
    fn heard(&self) -> BTreeMap<String, Heard> {
        let peers = self.machine.members().iter().map(|(session, peer)| {
            let heard = match peer.gone {
                None if peer.announced => Heard::Present,
                None | Some((Gone::Silent, _)) => Heard::Missed,
                Some(_) => Heard::Ended,
            };
            (session_text(session), heard)
        });
        peers.chain([(session_text(&self.me), Heard::Present)]).collect()
    }
}
