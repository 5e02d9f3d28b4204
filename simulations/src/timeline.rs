//! What happened when in a run: what its picture is drawn from.

use std::collections::BTreeMap;

use crate::fabric::Nanos;
use crate::observer::{Life, Span};
use crate::releases::Fields;
use crate::scenario::FaultKind;

/// A run's faults, processes and copies, in the order of their beginnings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timeline {
    pub(crate) happenings: Vec<Happening>,
    pub(crate) processes: Vec<Process>,
    pub(crate) spans: Vec<Span>,
    /// When everything was mended.
    pub(crate) mended: Nanos,
    pub(crate) end: Nanos,
}

/// A fault.
#[derive(Clone, Debug)]
pub(crate) struct Happening {
    pub(crate) kind: FaultKind,
    /// Whom it happened to.
    pub(crate) whom: String,
    pub(crate) from: Nanos,
    /// None as long as it goes on.
    pub(crate) until: Option<Nanos>,
    /// Who can hear whom no more: the one that is not heard first.
    pub(crate) unheard: Vec<(String, String)>,
}

impl Happening {
    /// Whether the network may silently drop traffic during this fault.
    pub(crate) const fn severs(&self) -> bool {
        use FaultKind::{BlackHole, Cut, CutOneWay, Weather};
        matches!(self.kind, BlackHole | Cut | CutOneWay | Weather)
    }
}

/// A process's life on a host.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) host: String,
    pub(crate) from: Nanos,
    pub(crate) until: Option<Nanos>,
    /// The fields of the tasks' state in its build.
    pub(crate) fields: Fields,
}

/// A node has given another one up for gone.
#[derive(Clone, Debug)]
pub(crate) struct Missed {
    pub(crate) at: Nanos,
    pub(crate) host: String,
    pub(crate) by: String,
    /// Nothing was heard of it, and that is all that is known.
    pub(crate) silent: bool,
}

/// A node that nobody heard, or too few, and that stopped for it.
#[derive(Clone, Debug)]
pub(crate) struct Fenced {
    pub(crate) life: Life,
    pub(crate) from: Nanos,
    /// When it was heard again, if it was.
    pub(crate) until: Option<Nanos>,
}

impl Timeline {
    pub(crate) fn start(&mut self, host: &str, at: Nanos, fields: Fields) {
        self.processes.push(Process { host: host.to_owned(), from: at, until: None, fields });
    }

    pub(crate) fn stop(&mut self, host: &str, at: Nanos) {
        let of_it = self.processes.iter_mut().filter(|process| process.host == host);
        of_it.for_each(|process| process.until = process.until.or(Some(at)));
    }

    /// A process of a host, counted from 0.
    pub(crate) fn process(&self, host: &str, number: u32) -> Option<&Process> {
        self.processes.iter().filter(|process| process.host == host).nth(number as usize)
    }

    /// Where the process runs that was started first, of those that were not told to stop.
    pub(crate) fn oldest(&self) -> Option<&str> {
        let running = self.processes.iter().filter(|process| process.until.is_none());
        running.map(|process| process.host.as_str()).find(|host| !self.is_draining(host))
    }

    /// Whether the last process of a host was told to stop.
    pub(crate) fn is_draining(&self, host: &str) -> bool {
        let last = self.processes.iter().rfind(|process| process.host == host);
        let told = |from| {
            let drains = self.happenings.iter().filter(|f| f.kind == FaultKind::Drain);
            drains.filter(|drain| drain.whom == host).any(|drain| drain.from >= from)
        };
        last.is_some_and(|last| told(last.from))
    }

    /// The faults that went on at some time between these.
    pub(crate) fn between(&self, from: Nanos, until: Nanos) -> impl Iterator<Item = &Happening> {
        let faults = self.happenings.iter();
        faults.filter(move |f| f.from <= until && f.until.is_none_or(|end| end >= from))
    }

    /// Whether a machine stood still at some time between these.
    pub(crate) fn stood_still(&self, host: &str, from: Nanos, until: Nanos) -> bool {
        let stalls = [FaultKind::Pause, FaultKind::Suspend, FaultKind::Freeze];
        self.between(from, until).any(|fault| fault.whom == host && stalls.contains(&fault.kind))
    }

    /// The hosts whose pause ended between these times, each with the last moment at which a datagram of `host` reached
    /// its socket. The kernel keeps such datagrams during a pause, and the process answers them when it resumes.
    pub(crate) fn buffered(&self, host: &str, from: Nanos, until: Nanos) -> Vec<(&str, Nanos)> {
        let pauses = self.between(from, until).filter(|fault| fault.kind == FaultKind::Pause);
        let buffered = pauses.filter_map(|pause| {
            let resumed = pause.until.filter(|resumed| *resumed <= until)?;
            let blocks = |fault: &&Happening| {
                fault.kind != FaultKind::Pause
                    && fault.unheard.iter().any(|(from, to)| from == host && *to == pause.whom)
            };
            let blocked = self.between(resumed, resumed).filter(blocks).map(|fault| fault.from);
            Some((pause.whom.as_str(), blocked.fold(resumed, Nanos::min)))
        });
        buffered.collect()
    }

    /// For how long between these a machine's own clocks did not run.
    pub(crate) fn frozen(&self, host: &str, from: Nanos, until: Nanos) -> Nanos {
        let freezes = self.between(from, until).filter(|fault| fault.kind == FaultKind::Freeze);
        let part = |f: &Happening| f.until.unwrap_or(until).min(until) - f.from.max(from);
        freezes.filter(|fault| fault.whom == host).map(part).sum()
    }

    /// When something happened, or came to its end.
    pub(crate) fn events(&self) -> impl Iterator<Item = Nanos> {
        let ends = self.happenings.iter().filter_map(|fault| fault.until);
        self.happenings.iter().map(|fault| fault.from).chain(ends).chain([self.mended])
    }

    /// When something was still going on last, up to a time.
    pub(crate) fn last_event(&self, end: Nanos) -> Option<Nanos> {
        let lasts = |fault: &Happening| fault.from <= end && fault.until.is_none_or(|u| u >= end);
        match self.happenings.iter().any(lasts) {
            true => Some(end),
            false => self.events().filter(|at| *at <= end).max(),
        }
    }

    /// Ends what of these kinds goes on.
    pub(crate) fn end(&mut self, at: Nanos, of: impl Fn(FaultKind) -> bool) {
        let going_on = |fault: &&mut Happening| fault.until.is_none_or(|until| until > at);
        let faults = self.happenings.iter_mut().filter(going_on);
        faults.filter(|fault| of(fault.kind)).for_each(|fault| fault.until = Some(at));
    }

    /// How long each node that could not hear another one any more took to give it up, if it did.
    pub(crate) fn detections(&self, missed: &[Missed]) -> Vec<Nanos> {
        let mut by_pair: BTreeMap<(&str, &str), Vec<Nanos>> = BTreeMap::new();
        for missed in missed {
            by_pair.entry((&missed.host, &missed.by)).or_default().push(missed.at);
        }
        let detected = |fault: &Happening, pair: &(String, String)| {
            let times = by_pair.get(&(pair.0.as_str(), pair.1.as_str()))?;
            let within = |at: &&Nanos| **at >= fault.from && fault.until.is_none_or(|u| **at < u);
            times.iter().find(within).map(|at| at - fault.from)
        };
        let faults = self.happenings.iter();
        faults.flat_map(|f| f.unheard.iter().filter_map(move |pair| detected(f, pair))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Nanos = 1_000_000_000;

    #[test]
    fn who_is_given_up_was_not_heard_before() {
        let pair = |host: &str, by: &str| (host.to_owned(), by.to_owned());
        let fault = |from, until| Happening {
            kind: FaultKind::Cut,
            whom: String::new(),
            from,
            until: Some(until),
            unheard: vec![pair("a", "b"), pair("b", "a")],
        };
        let timeline = Timeline {
            happenings: vec![fault(5 * S, 9 * S), fault(20 * S, 40 * S)],
            ..Timeline::default()
        };
        let missed = |at, host: &str, by: &str| Missed {
            at,
            host: host.into(),
            by: by.into(),
            silent: true,
        };
        let missed = [
            missed(2 * S, "a", "b"),
            missed(12 * S, "a", "b"),
            missed(30 * S, "b", "a"),
            missed(35 * S, "b", "a"),
        ];
        assert_eq!(timeline.detections(&missed), [10 * S], "the first one within the fault");
    }

    #[test]
    fn what_is_frozen_loses_the_time() {
        let freeze = |whom: &str, from, until| Happening {
            kind: FaultKind::Freeze,
            whom: whom.to_owned(),
            from,
            until,
            unheard: Vec::new(),
        };
        let happenings =
            vec![freeze("a", 5 * S, Some(9 * S)), freeze("b", 0, None), freeze("a", 20 * S, None)];
        let timeline = Timeline { happenings, ..Timeline::default() };
        assert_eq!(timeline.frozen("a", 0, 15 * S), 4 * S);
        assert_eq!(timeline.frozen("a", 8 * S, 21 * S), 2 * S);
        assert_eq!(timeline.frozen("a", 10 * S, 15 * S), 0);
    }

    #[test]
    fn a_paused_host_answers_what_arrived_before_the_sender_was_partitioned() {
        let fault = |kind, whom: &str, from, until| Happening {
            kind,
            whom: whom.to_owned(),
            from,
            until: Some(until),
            unheard: vec![("a".to_owned(), "b".to_owned())],
        };
        let timeline = |stall| Timeline {
            happenings: vec![fault(stall, "b", 10, 14), fault(FaultKind::CutOneWay, "a", 13, 30)],
            ..Timeline::default()
        };
        assert_eq!(timeline(FaultKind::Pause).buffered("a", 10, 17), [("b", 13)]);
        assert_eq!(timeline(FaultKind::Pause).buffered("a", 10, 12), []);
        assert_eq!(timeline(FaultKind::Suspend).buffered("a", 10, 17), []);
    }
}
