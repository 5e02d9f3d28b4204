//! Who could reach whom, and when not.

use std::collections::{BTreeMap, BTreeSet};

use crate::fabric::Nanos;

/// A time in which two hosts could not reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    pub(crate) cut: Nanos,
    /// None if it still was at the end.
    pub(crate) healed: Option<Nanos>,
    /// After that they could only through others.
    pub(crate) relayed: bool,
    /// Before it they could; otherwise one of them was not there.
    pub(crate) met: bool,
}

/// A time in which what one host sent arrived at another one, if need be through others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Heard {
    pub(crate) from: Nanos,
    pub(crate) until: Nanos,
    /// At times only through others.
    pub(crate) relayed: bool,
}

/// What could be reached, from each change on.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    changes: Vec<Change>,
}

#[derive(Debug)]
struct Change {
    at: Nanos,
    /// Who hears whom in both directions, if need be through others, is in one component. Hosts that are down are
    /// in none.
    component: BTreeMap<String, usize>,
    /// Directions in which nothing passes.
    cuts: BTreeSet<(String, String)>,
}

impl Change {
    fn passes(&self, one: &str, other: &str) -> bool {
        let cut = |from: &str, to: &str| self.cuts.contains(&(from.to_owned(), to.to_owned()));
        !cut(one, other) && !cut(other, one)
    }

    /// Whether what `from` sends arrives at `to`, and whether it does without others.
    fn carries(&self, from: &str, to: &str) -> Option<bool> {
        if self.cuts.is_empty() {
            return [from, to]
                .iter()
                .all(|host| self.component.contains_key(*host))
                .then_some(true);
        }
        let direct = |from: &str, to: &str| !self.cuts.contains(&(from.to_owned(), to.to_owned()));
        let mut next = vec![self.component.get_key_value(from)?.0.as_str()];
        let mut seen = BTreeSet::from([from]);
        while let Some(host) = next.pop() {
            if host == to {
                return Some(direct(from, to));
            }
            let ups = self.component.keys().map(String::as_str);
            next.extend(ups.filter(|up| direct(host, up) && seen.insert(*up)));
        }
        None
    }

    /// The weather is to blame that nobody reaches anybody, and some of what is sent may arrive. Then nobody reaches itself
    /// either.
    fn is_foul(&self) -> bool {
        self.cuts.iter().any(|(from, to)| from == to)
    }

    fn apart(&self, one: &str, other: &str) -> bool {
        let components = self.component.get(one).zip(self.component.get(other));
        components.is_some_and(|(one, other)| one != other)
    }
}

impl Reach {
    /// From now on these hosts are up, and nothing passes in these directions.
    pub(crate) fn note(&mut self, at: Nanos, up: &[String], cuts: BTreeSet<(String, String)>) {
        let mut change = Change { at, component: BTreeMap::new(), cuts };
        for (number, first) in up.iter().enumerate() {
            let mut next = vec![first];
            while let Some(host) = next.pop() {
                if change.component.contains_key(host) {
                    continue;
                }
                change.component.insert(host.clone(), number);
                next.extend(up.iter().filter(|to| change.passes(host, to)));
            }
        }
        self.changes.push(change);
    }

    /// Whether all could ever reach all.
    pub(crate) fn is_whole(&self) -> bool {
        self.changes.iter().all(|change| change.component.values().all(|number| *number == 0))
    }

    /// The same of a part of the time.
    pub(crate) fn is_whole_between(&self, from: Nanos, until: Nanos) -> bool {
        let nexts = self.changes.iter().skip(1).map(|next| next.at).chain([Nanos::MAX]);
        let mut during = self.changes.iter().zip(nexts).filter(|(c, n)| c.at < until && from < *n);
        during.all(|(change, _)| change.component.values().all(|number| *number == 0))
    }

    /// When what `from` sent arrived at `to`, as far as `end`.
    pub(crate) fn heard(&self, from: &str, to: &str, end: Nanos) -> Vec<Heard> {
        let mut heard: Vec<Heard> = Vec::new();
        let mut is_heard = false;
        for (index, change) in self.changes.iter().enumerate().take_while(|(_, c)| c.at < end) {
            let until = self.changes.get(index + 1).map_or(end, |next| next.at.min(end));
            let direct = change.carries(from, to);
            match (direct, heard.last_mut().filter(|_| is_heard)) {
                (Some(direct), Some(last)) => {
                    last.until = until;
                    last.relayed |= !direct;
                }
                (Some(direct), None) => {
                    heard.push(Heard { from: change.at, until, relayed: !direct });
                }
                (None, _) => {}
            }
            is_heard = direct.is_some();
        }
        heard
    }

    /// When a host was by itself, up to a time, while others were together: where nobody hears anybody it is the weather
    /// that is to blame.
    pub(crate) fn alone(&self, host: &str, end: Nanos) -> Vec<(Nanos, Nanos)> {
        self.by_itself(host, end, |sizes| sizes.iter().any(|size| *size > 1))
    }

    /// When a host was by itself, up to a time, and the sizes of all components were such.
    pub(crate) fn by_itself(
        &self,
        host: &str,
        end: Nanos,
        counts: impl Fn(&[usize]) -> bool,
    ) -> Vec<(Nanos, Nanos)> {
        let mut alone: Vec<(Nanos, Nanos)> = Vec::new();
        for (index, change) in self.changes.iter().enumerate().take_while(|(_, c)| c.at < end) {
            let until = self.changes.get(index + 1).map_or(end, |next| next.at.min(end));
            let size =
                |number: &usize| change.component.values().filter(|of| *of == number).count();
            let by_itself = change.component.get(host).is_some_and(|number| size(number) == 1);
            let sizes = || change.component.values().map(size).collect::<Vec<_>>();
            if !by_itself || !counts(&sizes()) {
                continue;
            }
            match alone.last_mut().filter(|(_, until)| *until == change.at) {
                Some(last) => last.1 = until,
                None => alone.push((change.at, until)),
            }
        }
        alone
    }

    /// Whether something that this host sent was stopped on its way between these times.
    pub(crate) fn obstructed(&self, host: &str, start: Nanos, end: Nanos) -> bool {
        let nexts = self.changes.iter().skip(1).map(|next| next.at).chain([Nanos::MAX]);
        let during = self.changes.iter().zip(nexts).filter(|(c, next)| c.at < end && start < *next);
        let mut cuts = during.flat_map(|(change, _)| &change.cuts);
        cuts.any(|(from, _)| from == host)
    }

    /// When a host that was up and a majority of the voters could not reach each other, in weather that was not foul.
    pub(crate) fn outvoted(&self, host: &str, voters: &[String]) -> Vec<(Nanos, Nanos)> {
        let mut outvoted: Vec<(Nanos, Nanos)> = Vec::new();
        let nexts = self.changes.iter().skip(1).map(|next| next.at).chain([Nanos::MAX]);
        for (change, until) in self.changes.iter().zip(nexts) {
            let Some(own) = change.component.get(host) else { continue };
            let with = voters.iter().filter(|voter| change.component.get(*voter) == Some(own));
            if change.is_foul() || with.count() * 2 > voters.len() {
                continue;
            }
            match outvoted.last_mut().filter(|(_, until)| *until == change.at) {
                Some(last) => last.1 = until,
                None => outvoted.push((change.at, until)),
            }
        }
        outvoted
    }

    /// How many of the voters a host could reach between these times, if not all at once.
    pub(crate) fn reached(
        &self,
        host: &str,
        voters: &[String],
        from: Nanos,
        until: Nanos,
    ) -> usize {
        let nexts = self.changes.iter().skip(1).map(|next| next.at).chain([Nanos::MAX]);
        let during =
            self.changes.iter().zip(nexts).filter(|(c, next)| c.at < until && from < *next);
        let reached = during.flat_map(|(change, _)| {
            let own = change.component.get(host);
            let with = move |voter: &&String| own.is_some() && change.component.get(*voter) == own;
            voters.iter().filter(with)
        });
        reached.collect::<BTreeSet<_>>().len()
    }

    /// Whether a host that was up heard nobody in both directions for all of that time.
    pub(crate) fn is_alone(&self, host: &str, start: Nanos, end: Nanos) -> bool {
        let nexts = self.changes.iter().skip(1).map(|next| next.at).chain([Nanos::MAX]);
        let mut during = self.changes.iter().zip(nexts).filter(|(c, n)| c.at < end && start < *n);
        during.all(|(change, _)| {
            let own = change.component.get(host);
            own.is_some_and(|own| change.component.values().filter(|c| *c == own).count() == 1)
        })
    }

    /// When two hosts that were up could not reach each other.
    pub(crate) fn windows(&self, one: &str, other: &str) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        // A long rollout has thousands of changes and no cut, and this is asked for each gap and process.
        if self.changes.iter().all(|change| change.cuts.is_empty()) {
            return windows;
        }
        let mut met = false;
        for change in &self.changes {
            let apart = change.apart(one, other);
            match windows.last_mut().filter(|window| window.healed.is_none()) {
                Some(window) if !apart => {
                    window.healed = Some(change.at);
                    window.relayed = !change.passes(one, other);
                }
                None if apart => {
                    windows.push(Window { cut: change.at, healed: None, relayed: false, met });
                }
                _ => {}
            }
            let both_up = [one, other].iter().all(|host| change.component.contains_key(*host));
            met = both_up && !apart;
        }
        windows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cuts(pairs: &[(&str, &str)]) -> BTreeSet<(String, String)> {
        pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
    }

    #[test]
    fn who_hears_each_other_through_a_third_is_not_apart() {
        let all = ["a", "b", "c"].map(str::to_owned);
        let mut reach = Reach::default();
        reach.note(0, &all, cuts(&[]));
        reach.note(1, &all, cuts(&[("a", "b"), ("b", "a")]));
        assert!(reach.is_whole());
        // Who carried it is gone.
        reach.note(2, &all[..2], cuts(&[("a", "b"), ("b", "a")]));
        reach.note(3, &all, cuts(&[("a", "b"), ("a", "c")]));
        reach.note(4, &all, cuts(&[]));
        reach.note(5, &all[..2], cuts(&[("a", "b")]));
        reach.note(6, &all, cuts(&[("a", "b")]));
        assert!(!reach.is_whole());
        let direct = Window { cut: 2, healed: Some(4), relayed: false, met: true };
        let relayed = Window { cut: 5, healed: Some(6), relayed: true, met: true };
        assert_eq!(reach.windows("a", "b"), [direct, relayed]);
        assert_eq!(
            reach.windows("c", "a"),
            [Window { cut: 3, healed: Some(4), relayed: false, met: false }]
        );
        assert_eq!(reach.windows("b", "c"), []);
        assert!(reach.is_alone("a", 3, 4) && reach.is_alone("a", 2, 3));
        assert!(!reach.is_alone("a", 3, 5) && !reach.is_alone("b", 3, 4));
        assert_eq!(
            reach.outvoted("a", &all),
            [(2, 4), (5, 6)],
            "one of three, then one of two that are up"
        );
        assert_eq!(reach.outvoted("b", &all), [(2, 3), (5, 6)], "two of three are a majority");
        assert_eq!(reach.reached("b", &all, 2, 3), 1);
        assert_eq!(reach.reached("b", &all, 2, 4), 2, "one after the other");
    }

    #[test]
    fn nobody_has_a_majority_where_all_are_cut_off_and_none_is_judged_in_foul_weather() {
        let all = ["a", "b", "c"].map(str::to_owned);
        let pairs = all.iter().flat_map(|a| all.iter().map(|b| (a.clone(), b.clone())));
        let foul: BTreeSet<(String, String)> = pairs.collect();
        let apart = foul.iter().filter(|(a, b)| a != b).cloned().collect();
        let mut reach = Reach::default();
        reach.note(0, &all, cuts(&[]));
        reach.note(1, &all, apart);
        reach.note(2, &all, foul);
        assert_eq!(reach.outvoted("a", &all), [(1, 2)]);
    }

    #[test]
    fn what_one_sends_is_heard_through_others_in_its_direction() {
        let all = ["a", "b", "c"].map(str::to_owned);
        let mut reach = Reach::default();
        reach.note(0, &all, cuts(&[("b", "a"), ("c", "a")]));
        reach.note(2, &all, cuts(&[("b", "a"), ("c", "a"), ("a", "b")]));
        reach.note(4, &all[..2], cuts(&[("b", "a"), ("a", "b")]));
        reach.note(6, &all, cuts(&[("b", "a")]));
        let first = Heard { from: 0, until: 4, relayed: true };
        assert_eq!(reach.heard("a", "b", 6), [first]);
        assert_eq!(reach.heard("a", "b", 9), [first, Heard { from: 6, until: 9, relayed: false }]);
        assert_eq!(reach.heard("b", "a", 6), [], "they hear it, and it hears nobody");
        assert_eq!(reach.heard("b", "a", 9), [Heard { from: 6, until: 9, relayed: true }]);
        assert!(reach.obstructed("a", 3, 5) && reach.obstructed("b", 7, 8));
        assert!(!reach.obstructed("a", 0, 2) && !reach.obstructed("a", 6, 8));
    }
}
