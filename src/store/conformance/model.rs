//! Sends the same random requests to a store and to the model, and compares the answers.

use std::collections::BTreeMap;
use std::slice;

use super::Violation;
use super::generator::{ABOVE_ANY_TIME, RequestGenerator};
use crate::rules::ids::Name;
use crate::rules::lease::Epoch;
use crate::store::versions::{FIRST_TIMED, command_of};
use crate::store::{
    Action, Answer, Change, Command, ControlChange, Filter, Held, MemoryStore, Poll, Polled, State,
    Status, Store, Summary, Write,
};

const REQUESTS: usize = 400;

#[derive(Clone, Debug)]
enum Request {
    Write(Write),
    Command(Command),
    Poll(Poll),
    List(Filter),
    CommandAll(Filter, Action),
    Control(ControlChange),
}

pub(super) async fn compare(store: &dyn Store, seed: u64) -> Result<(), Violation> {
    let (model, mut epochs) = (MemoryStore::default(), Epochs::default());
    let mut generator = RequestGenerator::new(seed);
    // The last successful claim of each name: its session, and its right in the store.
    let mut claims = BTreeMap::<Name, (String, Held)>::new();
    for number in 0..REQUESTS {
        let (mut session, name) = (generator.session(), generator.name()?);
        // Mostly the run that the record has: requests of any other are all refused.
        let known =
            model.read(&name).await?.map(|record| record.run).filter(|_| generator.below(5) > 0);
        let run = known.unwrap_or_else(|| generator.run(number));
        let request = match generator.below(11) {
            0 => Request::Poll(generator.poll()?),
            1..6 => Request::Write(Write { name: name.clone(), run, change: generator.change()? }),
            6 => Request::List(generator.filter()?),
            7 if generator.below(3) == 0 => Request::Control(generator.control()?),
            7 => Request::CommandAll(generator.filter()?, generator.bulk_action()),
            _ => {
                let claim = claims.get(&name);
                session = claim.map_or(session, |(by, _)| by.clone());
                let (action, version) = match generator.versioned() {
                    Some((action, version)) => (action, Some(version)),
                    None => (generator.action(claim.map(|(_, held)| *held))?, None),
                };
                Request::Command(Command { version, ..Command::new(name.clone(), run, action) })
            }
        };
        // A store may leave it to the nodes to cancel the descendants of a failed run.
        let cancels = |parent: &Name| match &request {
            Request::Command(Command { action: Action::Cancel { .. }, .. }) => *parent == name,
            Request::CommandAll(filter, Action::Cancel { .. }) => {
                parent.as_str().starts_with(&filter.prefix)
            }
            _ => false,
        };
        let (states, limit) = (vec![State::Failed], usize::MAX);
        let parents = Filter { states, limit, failed_only_with_undos: true, ..Filter::default() };
        if model.list(&parents).await?.runs.iter().any(|it| cancels(&it.name)) {
            continue;
        }
        let (mut answer, found) = ask(store, &session, &request, &name, &generator).await?;
        let (models, expected) =
            ask(&model, &session, &epochs.for_model(&request), &name, &generator).await?;
        if let Request::Write(Write { change: Change::Claim(claim), .. }) = &request
            && let Some(Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _)) = answer
        {
            claims.insert(name, (session.clone(), Held { lease: claim.lease, epoch }));
        }
        if let (Some(answer), Some(models)) = (&mut answer, &models) {
            epochs.translate(answer, models);
        }
        if (&answer, &found) != (&models, &expected) {
            return Err(Violation(format!(
                "seed {seed}, request {number} of {session}, {request:?}: expected {models:?}, {expected}, found {answer:?}, {found}"
            )));
        }
    }
    // The pauses of many seeds would exceed the store's limit.
    for target in generator.targets()? {
        store.control(&ControlChange::Resume(target)).await?;
    }
    Ok(())
}

/// Returns the answer to a write or a command, and as a text all else that must be the same.
async fn ask(
    store: &dyn Store,
    session: &str,
    request: &Request,
    name: &Name,
    generator: &RequestGenerator,
) -> Result<(Option<Answer>, String), Violation> {
    let answers = match request {
        Request::Write(write) => store.write(session, "", slice::from_ref(write)).await?.answers,
        Request::Command(command) => store.apply(session, slice::from_ref(command)).await?,
        Request::Poll(poll) => return Ok((None, polled(store, session, poll).await?)),
        Request::List(filter) => {
            let (listing, mut counts) = (store.list(filter).await?, store.counts().await?);
            let kind = generator.kind()?;
            counts.retain(|count| count.kind == kind);
            counts.sort_by_key(|count| count.state);
            // One is an estimate, and the other depends on the store's clock.
            for count in &mut counts {
                (count.blocked, count.due_since_ms) = (0, count.due_since_ms.and(Some(0)));
            }
            let runs: Vec<_> = listing.runs.into_iter().map(timeless).collect();
            return Ok((None, format!("{runs:?} of {}, {counts:?}", listing.total)));
        }
        Request::CommandAll(filter, action) => {
            return Ok((None, format!("{:?}", store.command_all(filter, action).await?)));
        }
        Request::Control(change) => {
            store.control(change).await?;
            Vec::new()
        }
    };
    let (record, summary) = (store.read(name).await?, store.describe(name).await?.map(timeless));
    let run = summary.as_ref().map(|it| it.run).unwrap_or_default();
    let (signals, state) =
        (store.signals(name, run, &[3]).await?, store.checkpoint(name, run).await?);
    let then =
        format!("{} answers, then {record:?}, {summary:?}, {signals:?}, {state:?}", answers.len());
    Ok((answers.into_iter().next(), then))
}

/// A store may assign unassigned runs in any order, so each poll has capacity for all of them.
async fn polled(store: &dyn Store, session: &str, poll: &Poll) -> Result<String, Violation> {
    let Polled { mut runs, mut retried, mut cancelled, admitted, commands, .. } =
        store.poll(session, "", poll, &[]).await?;
    let admitted: BTreeMap<_, _> = (runs.iter().zip(admitted))
        .map(|((name, ..), it)| (name.clone(), (it.key, it.waited.is_some())))
        .collect();
    let commands: BTreeMap<_, _> = (commands.into_iter())
        .map(|it| (it.name, (it.run, command_of(&it.action), it.version.map(timeless_version))))
        .collect();
    runs.sort_by(|a, b| a.0.cmp(&b.0));
    retried.sort();
    cancelled.sort();
    Ok(format!(
        "{runs:?}, {admitted:?}, retried {retried:?}, cancelled {cancelled:?}, {commands:?}"
    ))
}

/// Removes the times that depend on the store's clock.
fn timeless(mut summary: Summary) -> Summary {
    // An ended run obeys no command, so its version means nothing.
    summary.version = if summary.status.is_ended() { 0 } else { timeless_version(summary.version) };
    summary.session = None;
    summary.paused_for = Default::default();
    summary.ended_ms = summary.ended_ms.and(Some(0));
    match summary.status {
        Status::Sleeping(_) => Summary { status: Status::Sleeping(0), ..summary },
        _ => summary,
    }
}

fn timeless_version(version: u64) -> u64 {
    if (FIRST_TIMED..ABOVE_ANY_TIME).contains(&version) { FIRST_TIMED } else { version }
}

/// The store's epochs, each with the model's.
#[derive(Default)]
struct Epochs(BTreeMap<Epoch, Epoch>);

impl Epochs {
    /// Replaces the store's epoch in a request by the model's.
    fn for_model(&self, request: &Request) -> Request {
        let mut request = request.clone();
        if let Request::Command(Command { action: Action::Sleep(sleep), .. }) = &mut request {
            sleep.held.epoch = self.0.get(&sleep.held.epoch).copied().unwrap_or_default();
        }
        request
    }

    /// Gives an answer the model's epoch, if the two epochs have always corresponded and have the
    /// same rank. An end can create an epoch that only a later claim reveals.
    fn translate(&mut self, answer: &mut Answer, model: &Answer) {
        let (Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _)) = answer else { return };
        let (Answer::Holds(models) | Answer::HoldsFrom(models, _)) = model else { return };
        if self.0.iter().all(|(known, its)| known.cmp(epoch) == its.cmp(models)) {
            self.0.insert(*epoch, *models);
        }
        *epoch = self.0.get(epoch).copied().unwrap_or_default();
    }
}
