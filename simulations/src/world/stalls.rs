//! Machines that stand still while the world goes on.

use std::time::Duration;

use super::World;
use crate::fabric::Nanos;
use crate::machine::Stall;
use crate::scenario::FaultKind;

/// A machine that stands still.
pub(super) struct Stalled {
    how: Stall,
    since: Nanos,
    /// Between which machines nothing passes meanwhile.
    unheard: Vec<(String, String)>,
}

/// How a machine stands still in a fault of that kind.
pub(super) const fn stall_of(kind: FaultKind) -> Option<Stall> {
    match kind {
        FaultKind::Pause => Some(Stall::Stopped),
        FaultKind::Suspend => Some(Stall::Suspended),
        FaultKind::Freeze => Some(Stall::Frozen),
        _ => None,
    }
}

impl World<'_> {
    /// Lets a machine stand still, and says who hears whom no more.
    pub(super) fn stall(&mut self, host: &str, how: Stall) -> Vec<(String, String)> {
        if !self.up.contains(host) || self.stalled.contains_key(host) {
            return Vec::new();
        }
        tracing::info!(target: "simulations", host, ?how, "stall");
        let others = self.addresses.keys().filter(|other| *other != host);
        let pair = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        let unheard: Vec<_> = others.flat_map(|o| [pair(host, o), pair(o, host)]).collect();
        // The kernel of a process that does not run still takes what arrives.
        let stalled = Stalled { how, since: self.now, unheard: unheard.clone() };
        self.stalled.insert(host.to_owned(), stalled);
        match how {
            Stall::Stopped => self.note_reach(),
            Stall::Suspended | Stall::Frozen => self.sever(&unheard),
        }
        unheard
    }

    pub(super) fn go_on(&mut self, host: &str) {
        let Some(Stalled { how, since, unheard }) = self.stalled.remove(host) else { return };
        tracing::info!(target: "simulations", host, "goes on");
        if let Some(machine) = self.machines.get_mut(host) {
            machine.stood_still(how, Duration::from_nanos(self.now - since));
        }
        if let Some(life) = self.site.life(host) {
            self.observer.stood_still(&life, since, self.now);
            self.holders.stood_still(&life, since, self.now);
            self.site.readers.stood_still(&life, since, self.now);
        }
        match how {
            Stall::Stopped => self.note_reach(),
            Stall::Suspended | Stall::Frozen => self.heal(&unheard),
        }
    }

    pub(super) fn all_go_on(&mut self) {
        let hosts: Vec<String> = self.stalled.keys().cloned().collect();
        hosts.iter().for_each(|host| self.go_on(host));
    }

    /// Between whom nothing passes because one of them stands still.
    pub(super) fn unheard(&self) -> impl Iterator<Item = (String, String)> {
        self.stalled.values().flat_map(|stalled| stalled.unheard.iter().cloned())
    }
}
