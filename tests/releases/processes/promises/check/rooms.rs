//! A room keeps each acknowledged line once and in its place, no call to it fails, and each subscriber
//! reads exactly its lines. A call starts a room, so it is no [`Task`](super::Task).

use std::collections::{BTreeMap, BTreeSet};

use super::{Answer, Call, Cases, Entry, Fault, Operation, Promise, Round, Violation, operations};

type Rule = fn(&Room<'_>) -> Option<(Fault, String)>;

const RULES: [Rule; 4] = [
    no_call_fails,
    lines_are_sent_and_single,
    acknowledged_lines_are_kept,
    followers_read_the_lines,
];

struct Room<'a> {
    round: &'a Round,
    /// In the order in which they were sent.
    operations: Vec<Operation<'a>>,
}

pub(super) fn check(history: &[Entry], round: &Round, cases: &mut Cases) -> Vec<Violation> {
    let mut rooms = BTreeMap::<_, Vec<_>>::new();
    for (request, operation) in operations(history) {
        if matches!(operation.call, Call::Say(_) | Call::Lines | Call::Follow { .. }) {
            cases.count(Promise::CallSucceeds, operation.excuse());
            rooms.entry(&request.target).or_default().push(operation);
        }
    }
    let mut violations = Vec::new();
    for (name, operations) in rooms {
        let room = Room { round, operations };
        let found = RULES.iter().filter_map(|rule| rule(&room));
        violations.extend(found.map(|(fault, text)| Violation { task: name.clone(), fault, text }));
    }
    violations
}

impl<'a> Room<'a> {
    /// The lines that were read last, and when they were asked for.
    fn lines(&self) -> Option<(&'a [u64], u64)> {
        self.operations.iter().rev().find_map(|it| match it.answer {
            Some(Answer::Lines(lines)) => Some((&**lines, it.sent)),
            _ => None,
        })
    }
}

/// Neither a deploy, a kill nor a brief outage excuses an error, and the last read has its answer.
fn no_call_fails(room: &Room<'_>) -> Option<(Fault, String)> {
    let failed = room.operations.iter().find_map(|it| match it.answer {
        Some(Answer::Failed(error) | Answer::Refused(error)) => {
            Some((Fault::FailedCall, format!("#{} has failed: {error}", it.id)))
        }
        _ => None,
    });
    let is_silent = room.round.settled.is_some() && room.lines().is_none();
    failed.or_else(|| is_silent.then(|| (Fault::Stalled, "its lines cannot be read".to_owned())))
}

fn lines_are_sent_and_single(room: &Room<'_>) -> Option<(Fault, String)> {
    let sent = room.operations.iter().filter_map(|it| match it.call {
        Call::Say(line) => Some(line),
        _ => None,
    });
    let (sent, mut seen) = (BTreeSet::from_iter(sent), BTreeSet::new());
    room.lines()?.0.iter().find_map(|line| match (sent.contains(line), seen.insert(line)) {
        (false, _) => Some((Fault::Uncaused, format!("the line {line} was never sent"))),
        (_, false) => Some((Fault::RepeatedWrite, format!("the room has the line {line} twice"))),
        _ => None,
    })
}

/// This includes that a repeated key gets the first answer.
fn acknowledged_lines_are_kept(room: &Room<'_>) -> Option<(Fault, String)> {
    let (lines, read) = room.lines()?;
    room.operations.iter().filter(|it| it.answered < read).find_map(|it| {
        let (Call::Say(line), Some(Answer::Said(number))) = (it.call, it.answer) else {
            return None;
        };
        let kept = number.checked_sub(1).and_then(|index| lines.get(index as usize));
        let text = || format!("#{} made {line} the line {number}, which is now {kept:?}", it.id);
        (kept != Some(line)).then(|| (Fault::LostWrite, text()))
    })
}

/// Each subscriber resumes from its last position, so its answers add up to the room's lines.
fn followers_read_the_lines(room: &Room<'_>) -> Option<(Fault, String)> {
    let (lines, _) = room.lines()?;
    let mut followers = BTreeMap::<_, Vec<(u64, u64)>>::new();
    for it in &room.operations {
        let Call::Follow { follower, .. } = it.call else { continue };
        let read = followers.entry(follower).or_default();
        if let Some(Answer::Events(events, _)) = it.answer {
            read.extend(events);
        }
    }
    let saved = Vec::from_iter((1..).zip(lines.iter().copied()));
    followers.into_iter().find_map(|(follower, read)| {
        let index = (0..read.len().max(saved.len())).find(|at| read.get(*at) != saved.get(*at))?;
        let (got, due) = (read.get(index), saved.get(index));
        let fault = match got {
            Some(_) => Fault::WrongEvent,
            None => room.round.settled.map(|_| Fault::Stalled)?,
        };
        Some((fault, format!("the subscriber {follower} has read {got:?} in the place of {due:?}")))
    })
}
