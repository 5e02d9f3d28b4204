//! The troubles of this node itself.

use std::net::SocketAddr;
use std::time::Duration;

use crate::inspect::Why;
use crate::inspect::restart::{directory_missing, unmerged_states, waits_for_nodes};
use crate::inspect::unreplicated;
use crate::inspect::why::code_of;
use crate::inspect::words::{count, list, ms, span};
use crate::node::control::Control;
use crate::node::shared::event::NodeEvent;
use crate::rules::ids::NodeId;
use crate::rules::members::Peer;
use crate::rules::mode::Mode;
use crate::rules::record::NodeState;
use crate::rules::time::Time;

/// This exceeds the time between two reports of a symptom whose cause persists.
const RECURRING_SYMPTOM_TTL: Duration = Duration::from_secs(25);
/// A symptom that is reported only once is shown for this long.
const SINGLE_SYMPTOM_TTL: Duration = Duration::from_secs(3600);

/// The signs of trouble that leave no other trace in the node.
#[derive(Debug)]
pub(in crate::node) struct Symptoms {
    pub(crate) started: Time,
    /// The nodes that do not answer, while this node is isolated.
    pub(super) isolated_from: Option<Vec<NodeId>>,
    stranger: Option<(Time, SocketAddr, String)>,
    /// The seeds that did not answer.
    pub(in crate::node) seeds: Option<String>,
    unstored: Option<(Time, String)>,
    damage: Option<(Time, String)>,
}

impl Symptoms {
    pub(in crate::node) const fn new(started: Time) -> Self {
        Self {
            started,
            isolated_from: None,
            stranger: None,
            seeds: None,
            unstored: None,
            damage: None,
        }
    }

    /// Remembers an event, if it is a symptom.
    pub(in crate::node) fn note(&mut self, now: Time, event: &NodeEvent) {
        match event {
            NodeEvent::CutOff { missed } => self.isolated_from = Some(missed.clone()),
            NodeEvent::CutOffEnded => self.isolated_from = None,
            NodeEvent::Stranger { from, why } => self.stranger = Some((now, *from, why.clone())),
            NodeEvent::SeedsUnreachable { tried } => self.seeds = Some(tried.clone()),
            NodeEvent::PeerUp { .. } => self.seeds = None,
            NodeEvent::Damaged { what } => self.damage = Some((now, what.clone())),
            _ => {}
        }
    }

    /// The nodes that do not answer. Empty unless this node is isolated.
    pub(crate) fn missed(&self) -> &[NodeId] {
        self.isolated_from.as_deref().unwrap_or_default()
    }

    /// This node's store did not take something.
    pub(in crate::node) fn unstored(&mut self, now: Time, text: &str) {
        self.unstored = Some((now, text.to_owned()));
    }
}

impl Control {
    /// The worst first.
    pub(super) fn own_troubles(&self) -> Vec<Why> {
        // Wrong settings can be the cause of what looks like a fault of the network.
        let troubles = [
            self.of_process(),
            vec![self.why_unready()],
            self.of_settings(),
            self.network_faults(),
            self.of_network(),
            vec![self.of_minority()],
            self.of_disk(),
            vec![self.of_failures()],
            vec![self.of_store(), self.of_split_locks(), self.of_split_actors()],
            vec![unreplicated::of_node(&self.machine.all_unacknowledged(), self.clock.boot())],
            self.import_troubles(),
        ];
        troubles.into_iter().flatten().flatten().collect()
    }

    fn of_process(&self) -> Vec<Option<Why>> {
        let restart = "restart the process, and its tasks resume on other nodes";
        let blocked = self.runtime.is_blocked.then(|| {
            let code = code_of(&self.runtime.blockers());
            let text = format!("is stalled: {code} blocks all threads of its runtime");
            Why::urgent(
                "runtime_blocked",
                text,
                format!("{restart}; move blocking work into `Cx::blocking`"),
            )
        });
        let lost = self.runtime.is_lost.then(|| {
            Why::urgent("runtime_lost", "has lost the runtime that its tasks ran on", restart)
        });
        let mute = self.mute.then(|| {
            Why::urgent("gossip_ended", "has stopped gossiping, and will be declared dead", restart)
        });
        let overloaded = self.shedding.overload.overload_lag().map(|lag| {
            let lag = span(ms(lag));
            Why::urgent(
                "overloaded",
                format!("is overloaded: it handles its own events up to {lag} late"),
                "check its CPU limit and the load of its machine, or lower `max_running`",
            )
        });
        vec![blocked, lost, mute, overloaded]
    }

    fn of_minority(&self) -> Option<Why> {
        let cause = self.machine.is_in_minority().then(|| self.machine.minority().cause())?;
        let why = Why::urgent(
            "no_majority",
            format!("{cause}, so it starts no new run and confirms nothing"),
            "check the network; only if the others are gone for good, let this node continue without them",
        );
        Some(why.with_command("stop-waiting", self.me.node.as_str()))
    }

    fn of_network(&self) -> Vec<Option<Why>> {
        let (now, symptoms) = (self.clock.boot(), &self.inspection.symptoms);
        let fenced = self.fenced.last().map(|mode| match mode {
            Mode::Quorum => {
                let voters = &self.machine.config().voters;
                let all: Vec<&NodeId> = voters.iter().collect();
                let (lack, advice) = match self.of_other_voters().is_empty() {
                    true => {
                        ("acknowledge its heartbeats", "check that the voters are up and reachable")
                    }
                    false => (
                        "are reachable and have the same list of voters",
                        "give all nodes the same `voters`",
                    ),
                };
                let (needed, all) = (voters.quorum(), list(&all));
                let text = format!(
                    "has stopped its tasks: fewer than {needed} of the voters {all} {lack}"
                );
                Why::urgent("fenced", text, advice)
            }
            _ => Why::urgent(
                "fenced",
                "has stopped its tasks: no peer acknowledges its heartbeats",
                "check the node's network, and that the other nodes are up",
            ),
        });
        let is_unexplained = |missed: &&Vec<_>| fenced.is_none() && !self.has_faults_for(missed);
        let isolated = symptoms.isolated_from.as_ref().filter(is_unexplained).map(|missed| {
            let (are, they) = if missed.len() == 1 {
                ("is", "that node is still running")
            } else {
                ("are", "they are still running")
            };
            let twice = match self.machine.may_run_alone() {
                true => format!("; if {they}, tasks can run twice"),
                false => String::new(),
            };
            let text = format!(
                "reaches no peer: either it is isolated, or {} {are} down{twice}",
                list(missed)
            );
            Why::urgent(
                "cut_off",
                text,
                "check the node's network, and run `handover status` against another node",
            )
        });
        let stranger =
            symptoms.stranger.as_ref().filter(|(at, ..)| now.since(*at) < RECURRING_SYMPTOM_TTL);
        let stranger = stranger.map(|(_, from, why)| {
            let (cause, advice) = why.split_once(": ").unwrap_or((why, "check that node"));
            let cause = cause.strip_prefix("it ").unwrap_or(cause);
            let text = format!("cannot read the datagrams from {from}: their sender {cause}");
            Why::urgent("stranger", text, advice)
        });
        let seeds =
            symptoms.seeds.as_ref().filter(|_| !self.machine.awaits_cluster()).map(|tried| {
                let text = format!("is alone: no seed answers ({tried})");
                Why::urgent(
                    "no_seed",
                    text,
                    "check the seed addresses, the cluster key and the cluster name; seeds do not \
                 answer a node with a different key or name",
                )
            });
        vec![fenced, isolated, stranger, seeds]
    }

    /// The voters that are there, and have another list of voters than this node.
    fn of_other_voters(&self) -> Vec<&NodeId> {
        let config = self.machine.config();
        let differs = |peer: &Peer| {
            peer.record
                .as_ref()
                .is_some_and(|record| record.voters_digest != config.record.voters_digest)
        };
        let others = self.machine.members().iter().filter(|(session, peer)| {
            peer.is_present() && config.voters.contains(&session.node) && differs(peer)
        });
        others.map(|(session, _)| &session.node).collect()
    }

    fn of_settings(&self) -> Vec<Option<Why>> {
        let (config, others) = (self.machine.config(), self.of_other_voters());
        let present = || self.machine.members().iter().filter(|(_, peer)| peer.is_present());
        let voters = (!others.is_empty()).then(|| {
            let text = format!(
                "has a different list of voters from {}, whose votes it does not count",
                list(&others)
            );
            Why::urgent("other_voters", text, "give all nodes the same `voters`")
        });
        // A replacement may overlap with its predecessor, which then drains.
        let stays = |peer: &Peer| peer.can_be_replica() && self.shutdown.draining.is_none();
        let namesake = present()
            .any(|(session, peer)| session.node == self.me.node && stays(peer))
            .then(|| {
                Why::urgent(
                    "same_id",
                    "shares its id with another live process",
                    "give each node a `node_id` of its own",
                )
            });
        let names = self.machine.name_count();
        let crowded = (names >= config.max_names).then(|| {
            let text = format!(
                "knows {} and has reached `max_names`, so no new task can start",
                count(names, "task", "tasks")
            );
            Why::urgent("too_many_names", text, "raise `max_names`")
        });
        let lacks_room = !config.actor_kinds.is_empty() && !self.machine.has_capacity_for_actors();
        let crowded = crowded.or_else(|| {
            let text = format!(
                "knows {}, and keeps the rest of `max_names` for other work, so no new actor can start",
                count(names, "task", "tasks")
            );
            let next = "raise `max_names`, or let unused actors go with `Actor::delete_after`";
            lacks_room.then(|| Why::urgent("too_many_names", text, next))
        });
        let age = self.clock.boot().since(self.inspection.symptoms.started);
        let is_late = age > (config.timing.solo_after + config.timing.boot_wait) * 2;
        let joining = self.machine.state() == NodeState::Joining
            && is_late
            && !self.machine.awaits_cluster()
            && self.inspection.symptoms.seeds.is_none();
        let joining = joining.then(|| {
            let text = format!(
                "has been joining for {}: it waits for known peers to answer",
                span(ms(age))
            );
            Why::urgent("joining", text, "start the other nodes, or check the network")
        });
        vec![voters, namesake, crowded, joining]
    }

    fn of_failures(&self) -> Option<Why> {
        let text = match self.machine.evicted_failures() {
            Some(evicted) => format!(
                "has evicted {} to stay within `max_ended_bytes`, most recently {} {} ago; an \
                 evicted run cannot be retried",
                count(evicted.count, "failed run", "failed runs"),
                evicted.last,
                span(ms(self.clock.boot().since(evicted.last_at)))
            ),
            None if self.machine.is_crowded_by_failures() => {
                "has little room left for failed runs within `max_ended_bytes`, and evicts the \
                 oldest when it has none; an evicted run cannot be retried"
                    .to_owned()
            }
            None => return None,
        };
        let advice = "retry or dismiss the tasks that `handover tasks --failing` lists, or raise \
                      `max_ended_bytes` on every node";
        Some(Why::urgent("too_many_failures", text, advice))
    }

    fn of_disk(&self) -> Vec<Option<Why>> {
        let (now, symptoms) = (self.clock.boot(), &self.inspection.symptoms);
        let lasts = |(at, _): &&(Time, String)| {
            now.since(*at) < RECURRING_SYMPTOM_TTL || !self.checkpoints.unrecorded.is_empty()
        };
        let unstored = symptoms.unstored.as_ref().filter(lasts).map(|(at, text)| {
            let ago = span(ms(now.since(*at)));
            Why::urgent(
                "disk",
                format!("could not write to its checkpoint store {ago} ago: {text}"),
                "check the free space and the disk of the data directory; until writes succeed, \
                 only replicas have new checkpoints",
            )
        });
        let damage =
            symptoms.damage.as_ref().filter(|(at, _)| now.since(*at) < SINGLE_SYMPTOM_TTL).map(
                |(_, what)| {
                    Why::urgent(
                        "damage",
                        format!("has found damage in its data directory: {what}"),
                        "check its disk",
                    )
                },
            );
        let awaited = self.machine.awaited_nodes();
        let waits =
            (!awaited.is_empty() && self.machine.state() != NodeState::Joining).then(|| {
                match awaited.contains(&self.me.node) {
                    true => directory_missing(&self.me.node),
                    false => waits_for_nodes(&awaited, &self.me.node),
                }
            });
        let unmerged = self
            .machine
            .unmerged_states()
            .filter(|it| now.since(it.last_found_at) < SINGLE_SYMPTOM_TTL);
        vec![waits, unmerged.map(unmerged_states), unstored, damage]
    }
}
