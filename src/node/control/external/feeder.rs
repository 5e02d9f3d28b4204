//! Brings the store's work into the cluster: tasks that wait, and tasks whose nodes are all gone.

mod placing;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use self::placing::{Origin, Placing};
use self::sharing::{ROUND, Sharing};
use crate::clock::SharedClock;
use crate::node::control::Control;
use crate::node::shared::board::Board;
use crate::node::shared::command::Command;
use crate::node::shared::control_loop::{ControlLoop, Read};
use crate::registry::TaskState;
use crate::rules::absence::{Absences, Heard};
use crate::rules::compat::Feature;
use crate::rules::ids::{Kind, Name};
use crate::rules::io::Gone;
use crate::rules::machine::Own;
use crate::rules::mode::Mode;
use crate::rules::time::Time;
use crate::store::client::{Client, session_text};
use crate::store::heartbeats::QUICK_BEAT;
use crate::store::{self, Admitted, Assigned, MAX_WOKEN, Poll, Work};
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
/// The shortest time between two polls of a node that has no capacity, and only looks for commands.
const WHILE_FULL: Duration = Duration::from_millis(200);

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
    /// The number of beats since the runs on this node's disk were claimed.
    since_disk: u32,
    paused_review: Option<AbortOnDropHandle<Option<()>>>,
    claims_review: Option<AbortOnDropHandle<Option<()>>>,
    /// The last beat that was answered: when it was sent, and the store's generation.
    last: Option<(Time, u64)>,
}

impl Feeder {
    /// Polls until the node ends.
    pub(crate) async fn run(self) {
        let (found, shared) = watch::channel(BTreeSet::new());
        tokio::select! {
            biased;
            _ = self.feed(Sharing::new(shared)) => {}
            () = self.find_shared_kinds(found) => {}
        }
    }

    async fn feed(&self, mut sharing: Sharing) -> Option<()> {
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
            sharing.limit(&mut poll, |kind| self.client.short_ends(kind));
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
                        sharing.record(&polled);
                        let filled =
                            poll.kinds.iter().filter(|(kind, room)| of(kind.clone()) >= *room);
                        let (limited, full): (Vec<_>, Vec<_>) =
                            filled.partition(|(kind, _)| sharing.has_limited(kind));
                        has_more =
                            lacks_kinds || polled.runs.len() >= poll.room || !full.is_empty();
                        let next =
                            polled.next.into_iter().chain(limited.first().map(|_| ROUND)).min();
                        next_work = next.map(|next| Instant::now() + next.min(BEAT));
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
                () = changed(&mut wakes) => {
                    if !has_more && next_work.is_none_or(|at| at > Instant::now() + ROUND) {
                        self.give_way(&sharing).await?;
                    }
                    (has_more, has_news) = (true, self.client.has_ledger());
                }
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
                it.take_stopped_losers(),
                it.machine.has_settled_disk(),
            )
        };
        let (
            heard,
            silence_floor,
            older,
            known_dead,
            has_tasks,
            is_draining,
            relinked,
            has_lost,
            has_settled_disk,
        ) = self.read(view).await?;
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
        // The store may have lifted a pause that the disk still had.
        state.since_disk = state.since_disk.saturating_add(u32::from(has_settled_disk));
        state.doubts_pauses |= has_settled_disk && state.since_disk == REVIEW_AFTER_FAILURE;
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
