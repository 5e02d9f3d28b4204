//! The queues of the control loop: the order in which they are served, and how long events wait (Rule 37).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::sync::mpsc;

use super::discovery::Found;
use super::pending::Pending;
use super::task_events::TaskEvents;
use crate::checkpoint::Answer;
use crate::gossip::GossipEvent;
use crate::link::LinkEvent;
use crate::node::shared::command::Command;
use crate::rules::ids::SessionId;
use crate::rules::interface::Event;
use crate::rules::time::Time;

/// The messages of peers that one turn takes. Heartbeats are sent and received only between turns.
const MESSAGES: usize = 64;
/// The same for each source of routine work: commands, events of tasks, and gossiped records.
const ROUTINE: usize = 32;
/// The same while tasks wait for their takeover.
const ROUTINE_IN_TAKEOVER: usize = 8;
/// The same for the answers of the checkpoint store, which the other events cause.
pub(super) const ANSWERS: usize = 1024;
/// The channel of gossip, or of tasks, is not read while this many of its events wait here.
const MAX_WAITING: usize = 16_384;

/// The sources of events.
#[derive(Debug)]
pub(in crate::node) struct Inputs {
    pub(in crate::node) commands: mpsc::Receiver<Command>,
    pub(in crate::node) gossip: mpsc::Receiver<GossipEvent>,
    pub(in crate::node) links: mpsc::Receiver<LinkEvent>,
    pub(in crate::node) runner: mpsc::Receiver<Event>,
    pub(in crate::node) store: mpsc::Receiver<Answer<Pending>>,
    pub(in crate::node) seeds: mpsc::Receiver<Found>,
}

/// One event of any source.
#[derive(Debug)]
pub(super) enum Input {
    Command(Command),
    Gossip(GossipEvent),
    /// The releases in the header of a datagram whose heartbeat has gone ahead.
    Releases(Box<Event>),
    /// Gossip has ended.
    Mute,
    Link(LinkEvent),
    Runner(Box<Event>),
    Store(Box<Answer<Pending>>),
    Seeds(Found),
    /// All handles are gone.
    Deserted,
    /// The tasks' runtime is gone.
    Lost,
    Time,
}

/// Divides the waiting events into short turns.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The gossip that heartbeats may overtake.
    gossip: VecDeque<Input>,
    tasks: TaskEvents,
    measurement: Option<Measurement>,
}

/// Times the events that were waiting at one moment.
#[derive(Debug)]
struct Measurement {
    since: Time,
    /// How many of them are left, of links, tasks and gossip.
    left: [usize; 3],
}

impl Turns {
    pub(super) fn has_backlog(&self) -> bool {
        self.gossip.len() + self.tasks.len() > 0
    }

    /// The events of the turn that `first` has begun, and that was `due` at that time.
    pub(super) fn take(
        &mut self,
        first: Input,
        inputs: &mut Inputs,
        due: Time,
        is_taking_over: bool,
    ) -> Vec<Input> {
        let routine = if is_taking_over { ROUTINE_IN_TAKEOVER } else { ROUTINE };
        let (mut turn, mut heartbeats) = (Vec::new(), BTreeMap::new());
        match first {
            Input::Gossip(event) => self.sort_gossip(event, &mut heartbeats),
            Input::Runner(event) => self.tasks.push(*event),
            first => turn.push(first),
        }
        while self.gossip.len() < MAX_WAITING
            && let Ok(event) = inputs.gossip.try_recv()
        {
            self.sort_gossip(event, &mut heartbeats);
        }
        heartbeats.values_mut().for_each(|datagram| self.queue_releases(datagram));
        let free = MAX_WAITING.saturating_sub(self.tasks.len());
        ready(&mut inputs.runner, free).for_each(|event| self.tasks.push(event));
        let left = [inputs.links.len(), self.tasks.len(), self.gossip.len()];
        let measurement = self.measurement.get_or_insert(Measurement { since: due, left });

        turn.extend(ready(&mut inputs.commands, routine).map(Input::Command));
        turn.extend(ready(&mut inputs.links, MESSAGES).map(Input::Link));
        // A header releases a replaced claim, so it must follow the question about the new claim.
        turn.extend(heartbeats.into_values().map(Input::Gossip));
        turn.extend(ready(&mut inputs.store, ANSWERS).map(|it| Input::Store(Box::new(it))));
        turn.extend(self.tasks.take(routine).into_iter().map(|it| Input::Runner(Box::new(it))));
        let (mut records, mut gossip) = (0, 0);
        while records < routine
            && let Some(input) = self.gossip.pop_front()
        {
            records += match &input {
                Input::Gossip(GossipEvent::Records { changes, .. }) => changes.len(),
                _ => 1,
            };
            gossip += 1;
            turn.push(input);
        }
        for (left, taken) in measurement.left.iter_mut().zip([MESSAGES, routine, gossip]) {
            *left = left.saturating_sub(taken);
        }
        turn
    }

    /// Ahead of the records, a heartbeat's releases would make an ended or moved task look free.
    fn queue_releases(&mut self, event: &mut GossipEvent) {
        let is_records = |it: &Input| matches!(it, Input::Gossip(GossipEvent::Records { .. }));
        if let GossipEvent::Datagram { from, watermark, released, .. } = event
            && (*watermark > 0 || !released.is_empty())
            && self.gossip.iter().any(is_records)
        {
            let (watermark, released) = (std::mem::take(watermark), std::mem::take(released));
            let releases = Event::StoppedClaims { of: from.clone(), watermark, released };
            self.gossip.push_back(Input::Releases(Box::new(releases)));
        }
    }

    /// Queues an event, or merges it into its sender's heartbeat for this turn.
    fn sort_gossip(
        &mut self,
        mut event: GossipEvent,
        heartbeats: &mut BTreeMap<SessionId, GossipEvent>,
    ) {
        match event {
            GossipEvent::Datagram {
                ref from,
                ref mut echoed,
                ref mut returned,
                ref mut released,
                ..
            } => {
                if let Some(GossipEvent::Datagram {
                    echoed: echo,
                    returned: back,
                    released: mut more,
                    ..
                }) = heartbeats.remove(from)
                {
                    (*echoed, *returned) = (echo.max(*echoed), back || *returned);
                    more.retain(|number| !released.contains(number));
                    released.append(&mut more);
                }
                heartbeats.insert(from.clone(), event);
            }
            GossipEvent::Records { of, table, changes } if changes.len() > ROUTINE => {
                self.gossip.extend(changes.chunks(ROUTINE).map(|changes| {
                    let (of, changes) = (of.clone(), changes.to_vec());
                    Input::Gossip(GossipEvent::Records { of, table, changes })
                }));
            }
            event => self.gossip.push_back(Input::Gossip(event)),
        }
    }

    /// Call it after each turn. Returns how long the measured events have waited so far.
    pub(super) fn finish(&mut self, now: Time) -> Duration {
        let lag = self.measurement.as_ref().map_or(Duration::ZERO, |it| now.since(it.since));
        self.measurement.take_if(|it| it.left == [0; 3]);
        lag
    }
}

/// At most `max` of the events that are in a channel already.
pub(super) fn ready<T>(from: &mut mpsc::Receiver<T>, max: usize) -> impl Iterator<Item = T> {
    std::iter::from_fn(|| from.try_recv().ok()).take(max)
}
