//! What happens to a world: processes that end and start, cuts and heals.

use std::collections::BTreeSet;
use std::time::Duration;

use handover::store::MemoryStore;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::World;
use super::attacks::Attack;
use super::holes::Hole;
use super::stalls::stall_of;
use crate::disk::Disk;
use crate::fabric::nanos;
use crate::host::{Order, process};
use crate::machine::Machine;
use crate::planted::Planted;
use crate::scenario::{ANY, Fault, FaultKind, HOLDER, OLDEST, Weather};
use crate::timeline::Happening;

/// Something to be done at a time.
pub(super) enum Act {
    Fault(Box<Fault>),
    /// The end of a fault, with the nodes it happened to.
    Restart(String),
    Heal(Vec<(String, String)>),
    GoOn(String),
    Clear,
    /// The CPU limits of these hosts end.
    Unthrottle(Vec<String>),
    /// Connections between these are let through.
    Admit(Vec<(String, String)>),
    /// This black hole ends.
    Close(Hole),
    /// A disk works again.
    Work(String),
    /// The store answers this node again, or all.
    Answer(Option<String>),
    /// This copy of the store takes its place.
    Promote(MemoryStore),
}

impl World<'_> {
    pub(super) fn act(&mut self, act: Act) {
        match act {
            Act::Fault(fault) => self.fault(*fault),
            Act::Restart(host) => self.restart(host),
            Act::Heal(pairs) => self.heal(&pairs),
            Act::GoOn(host) => self.go_on(&host),
            Act::Clear => self.weather(self.scenario.network.clone()),
            Act::Unthrottle(hosts) => self.limits.retain(|host, _| !hosts.contains(host)),
            Act::Admit(pairs) => self.reject(&pairs, false),
            Act::Close(hole) => self.close_hole(&hole),
            Act::Work(host) => self.disk(&host, Disk::Works),
            Act::Answer(host) => self.site.database.come_back(host.as_ref()),
            Act::Promote(standby) => self.site.database.fail_over(&standby),
        }
    }

    pub(super) fn fault(&mut self, fault: Fault) {
        if fault.on_acquire && !self.is_just_acquired() {
            let tick = self.tick().as_secs_f64();
            return self.undo(Some(tick / 2.0), Act::Fault(Box::new(fault)));
        }
        if let Some(every) = fault.every {
            let until = self.scenario.unsafe_phase().as_secs_f64();
            let next = Fault { at: fault.at + every, ..fault.clone() };
            if next.at < until {
                self.schedule(next.at, Act::Fault(Box::new(next)), fault.jitter);
            }
        }
        let mut drawn = BTreeSet::new();
        let host = fault.node.as_deref().and_then(|name| self.choose(name, &mut drawn));
        let mut whom = host.clone().unwrap_or_default();
        let mut unheard = Vec::new();
        let is_up = host.as_ref().is_some_and(|host| self.up.contains(host));
        match (fault.kind, host) {
            (FaultKind::Crash | FaultKind::PowerOff, Some(_)) if !is_up => return,
            (FaultKind::Crash, Some(host)) => {
                tracing::info!(target: "simulations", host, "crash");
                unheard = self.by_all_others(&host);
                self.kill(&host);
                self.undo(fault.lasts, Act::Restart(host));
            }
            (FaultKind::PowerOff, Some(host)) => {
                tracing::info!(target: "simulations", host, "power off");
                if let Some(address) = self.addresses.get(&host) {
                    self.fabric.power_off(*address);
                }
                unheard = self.by_all_others(&host);
                self.kill(&host);
                self.undo(fault.lasts, Act::Restart(host));
            }
            (FaultKind::Restart | FaultKind::Start, Some(host)) => self.start(&host),
            (FaultKind::Drain, Some(host)) => {
                tracing::info!(target: "simulations", host, "drain");
                self.site.order(&host, Order::Drain);
                self.undo(fault.lasts, Act::Restart(host));
            }
            (FaultKind::Cut | FaultKind::CutOneWay, _) => {
                let (a, b) = self.sides(&fault, &mut drawn);
                whom = a.join(" ");
                if !fault.b.is_empty() {
                    whom += &format!(" | {}", b.join(" "));
                }
                unheard = self.cut(&fault, &a, &b);
                if unheard.is_empty() {
                    return;
                }
                self.undo(fault.lasts, Act::Heal(unheard.clone()));
            }
            (FaultKind::Reject, _) => {
                let (a, b) = self.sides(&fault, &mut drawn);
                whom = format!("{} | {}", a.join(" "), b.join(" "));
                let pairs: Vec<_> = a
                    .iter()
                    .flat_map(|one| b.iter().map(|other| (one.clone(), other.clone())))
                    .collect();
                self.reject(&pairs, true);
                self.undo(fault.lasts, Act::Admit(pairs));
            }
            (FaultKind::BlackHole, _) => {
                let Some(drops) = fault.drops else { return };
                let (a, b) = self.sides(&fault, &mut drawn);
                whom = format!("{} | {}", a.join(" "), b.join(" "));
                let hole = Hole::new(&a, &b, fault.one_way, drops);
                unheard = hole.unheard().collect();
                self.open_hole(hole.clone());
                self.undo(fault.lasts, Act::Close(hole));
            }
            (FaultKind::Heal, _) => {
                self.heal_all();
                let cuts = [FaultKind::Cut, FaultKind::CutOneWay];
                self.timeline.end(self.now, |kind| cuts.contains(&kind));
            }
            (FaultKind::Weather, _) => {
                self.weather(self.scenario.network.changed(&fault.network));
                self.undo(fault.lasts, Act::Clear);
            }
            (FaultKind::Pause | FaultKind::Suspend | FaultKind::Freeze, Some(host)) => {
                let Some(how) = stall_of(fault.kind) else { return };
                unheard = self.stall(&host, how);
                if unheard.is_empty() {
                    return;
                }
                self.undo(fault.lasts, Act::GoOn(host));
            }
            (FaultKind::Throttle, host) => {
                let Some(millicores) = fault.millicores else { return };
                tracing::info!(target: "simulations", host, millicores, "throttle");
                let hosts = host.map_or_else(|| self.scenario.names(), |host| vec![host]);
                self.limits.extend(hosts.iter().map(|host| (host.clone(), millicores)));
                self.undo(fault.lasts, Act::Unthrottle(hosts));
            }
            (FaultKind::Clock, Some(host)) => {
                tracing::info!(target: "simulations", host, clock = ?fault.clock, "clock");
                let Some(machine) = self.machines.get_mut(&host) else { return };
                machine.wall_off_ms += fault.clock.set_s.unwrap_or_default() * 1000;
                self.ahead_ms = self.ahead_ms.max(machine.wall_off_ms);
                if let Some(drift) = fault.clock.drift {
                    machine.drift(drift);
                }
            }
            (FaultKind::Deploy, host) => {
                tracing::info!(target: "simulations", host, process = ?fault.process, "deploy");
                self.site.configure(host, &fault.process);
            }
            (FaultKind::DiskFull | FaultKind::DiskFails | FaultKind::DiskSlow, Some(host)) => {
                let disk = match fault.kind {
                    FaultKind::DiskFull => Disk::Full,
                    FaultKind::DiskFails => Disk::Fails,
                    _ => Disk::Slow,
                };
                self.disk(&host, disk);
                self.undo(fault.lasts, Act::Work(host));
            }
            (FaultKind::Damage, Some(host)) if !is_up => {
                match self.site.damage(&host, &mut self.rng) {
                    Ok(file) => tracing::info!(target: "simulations", host, file, "damage"),
                    // There is nothing yet, or there are no disks.
                    Err(_) => return,
                }
            }
            (FaultKind::Replay | FaultKind::Forge, host) => {
                let on = host.and_then(|host| self.addresses.get(&host).copied());
                let until = nanos(Duration::from_secs_f64(fault.lasts.unwrap_or_default()));
                self.attacks.push(Attack::new(&fault, on, self.now + until));
            }
            (FaultKind::StoreAway, host) => {
                tracing::info!(target: "simulations", host, "the store is away");
                self.site.database.go_away(host.clone());
                self.undo(fault.lasts, Act::Answer(host));
            }
            (FaultKind::Failover, _) => {
                self.undo(fault.lasts, Act::Promote(self.site.database.records().standby()));
            }
            // Nobody is left that it could happen to.
            _ => return,
        }
        let from = self.now;
        let lasts = fault.lasts.map(|lasts| nanos(Duration::from_secs_f64(lasts)));
        let at_once = fault.kind.is_over_at_once();
        let until = if at_once { Some(from) } else { lasts.map(|lasts| from + lasts) };
        if fault.kind == FaultKind::Crash && self.scenario.plants(Planted::SecretCrash) {
            return;
        }
        *self.faults.entry(fault.kind).or_default() += 1;
        self.timeline.happenings.push(Happening { kind: fault.kind, whom, from, until, unheard });
    }

    fn is_just_acquired(&self) -> bool {
        let began = self.site.told().locks.last_turn().map(|turn| turn.began);
        began.is_some_and(|began| began + nanos(self.tick()) >= self.now)
    }

    /// Nobody hears that host any more.
    fn by_all_others(&self, host: &str) -> Vec<(String, String)> {
        let others = self.running().into_iter().filter(|other| other != host);
        others.map(|other| (host.to_owned(), other)).collect()
    }

    const fn seconds(&self) -> f64 {
        self.now as f64 / 1e9
    }

    fn undo(&mut self, after: Option<f64>, act: Act) {
        if let Some(after) = after {
            self.schedule(self.seconds() + after, act, 0.0);
        }
    }

    pub(super) fn running(&self) -> Vec<String> {
        self.up.difference(&self.strangers).cloned().collect()
    }

    /// The node of that name, or one that has not been drawn yet.
    fn choose(&mut self, name: &str, drawn: &mut BTreeSet<String>) -> Option<String> {
        let chosen = if name == ANY {
            let hosts = self.running();
            hosts.into_iter().filter(|host| !drawn.contains(host)).choose(&mut self.rng)?
        } else if name == OLDEST {
            self.timeline.oldest()?.to_owned()
        } else if name == HOLDER {
            self.site.told().locks.last_turn()?.life.host.clone()
        } else {
            name.to_owned()
        };
        drawn.insert(chosen.clone());
        Some(chosen)
    }

    /// The two sides of a cut.
    fn sides(&mut self, fault: &Fault, drawn: &mut BTreeSet<String>) -> (Vec<String>, Vec<String>) {
        let mut side = |world: &mut Self, names: &[String]| -> Vec<String> {
            names.iter().filter_map(|name| world.choose(name, drawn)).collect()
        };
        let (a, b) = (side(self, &fault.a), side(self, &fault.b));
        let others = |side: &[String]| {
            self.addresses.keys().filter(|host| !side.contains(host)).cloned().collect()
        };
        match (fault.a.is_empty(), fault.b.is_empty()) {
            (true, _) => (others(&b), b),
            (_, true) => (a.clone(), others(&a)),
            _ => (a, b),
        }
    }

    /// Cuts, and says in which directions nothing passes now.
    fn cut(&mut self, fault: &Fault, a: &[String], b: &[String]) -> Vec<(String, String)> {
        tracing::info!(target: "simulations", ?a, ?b, kind = fault.kind.label(), "cut");
        let mut pairs = Vec::new();
        for (one, other) in a.iter().flat_map(|one| b.iter().map(move |other| (one, other))) {
            pairs.push((one.clone(), other.clone()));
            if fault.kind == FaultKind::Cut {
                pairs.push((other.clone(), one.clone()));
            }
        }
        self.sever(&pairs);
        if let Some(lasts) = fault.lasts.filter(|_| self.scenario.plants(Planted::LateHeal)) {
            let told = self.now + nanos(Duration::from_secs_f64(lasts - 3.0));
            self.reach.note(told, &self.running(), BTreeSet::new());
        }
        pairs
    }

    /// Has a firewall refuse connections between these, or admit them again.
    fn reject(&self, pairs: &[(String, String)], refuses: bool) {
        tracing::info!(target: "simulations", ?pairs, refuses, "firewall");
        for (one, other) in pairs {
            let (one, other) = (self.addresses.get(one), self.addresses.get(other));
            if let Some((one, other)) = one.zip(other) {
                self.fabric.reject(*one, *other, refuses);
            }
        }
    }

    /// Lets nothing through in these directions.
    pub(super) fn sever(&mut self, pairs: &[(String, String)]) {
        for pair in pairs {
            if let (Some(from), Some(to)) =
                (self.addresses.get(&pair.0), self.addresses.get(&pair.1))
            {
                self.fabric.cut(*from, *to);
            }
            *self.cuts.entry(pair.clone()).or_default() += 1;
        }
        self.note_reach();
    }

    pub(super) fn heal(&mut self, pairs: &[(String, String)]) {
        if self.scenario.plants(Planted::NoHeal) {
            return;
        }
        for pair in pairs {
            // Another cut may still be in its way.
            let Some(cuts) = self.cuts.get_mut(pair) else { continue };
            *cuts -= 1;
            if *cuts > 0 {
                continue;
            }
            self.cuts.remove(pair);
            if let (Some(from), Some(to)) =
                (self.addresses.get(&pair.0), self.addresses.get(&pair.1))
            {
                self.fabric.heal(*from, *to);
            }
        }
        self.note_reach();
        if self.cuts.is_empty() && !pairs.is_empty() {
            tracing::info!(target: "simulations", "healed");
        }
    }

    fn heal_all(&mut self) {
        // What was to end them later must not end others.
        self.agenda.retain(|_, act| !matches!(act, Act::Heal(_)));
        self.cuts.values_mut().for_each(|cuts| *cuts = 1);
        let pairs: Vec<(String, String)> = self.cuts.keys().cloned().collect();
        self.heal(&pairs);
    }

    fn disk(&mut self, host: &str, disk: Disk) {
        tracing::info!(target: "simulations", host, ?disk, "disk");
        if let Some(machine) = self.machines.get_mut(host) {
            machine.disk = disk;
        }
    }

    fn weather(&mut self, weather: Weather) {
        tracing::info!(target: "simulations", ?weather, "weather");
        self.is_fair = weather.is_fair(&self.scenario.timing());
        self.fabric.set_weather(weather);
        self.note_reach();
    }

    /// Tells the verdict who can reach whom from now on.
    pub(super) fn note_reach(&mut self) {
        let secret = self.scenario.plants(Planted::SecretCut);
        let up = self.running();
        let cuts = match (secret, self.is_fair) {
            (true, _) => BTreeSet::new(),
            (false, true) => {
                let holes = self.holes.iter().flat_map(Hole::unheard);
                self.cuts.keys().cloned().chain(self.unheard()).chain(holes).collect()
            }
            (false, false) => {
                up.iter().flat_map(|a| up.iter().map(|b| (a.clone(), b.clone()))).collect()
            }
        };
        self.reach.note(self.now, &up, cuts);
    }

    /// Starts a process again, once the one before it has ended that was told to stop.
    fn restart(&mut self, host: String) {
        match self.up.contains(&host) && self.timeline.is_draining(&host) {
            true => self.undo(Some(1.0), Act::Restart(host)),
            false => self.start(&host),
        }
    }

    /// Starts a process, if none runs there.
    pub(super) fn start(&mut self, host: &str) {
        let Some(address) = self.addresses.get(host).copied() else { return };
        if !self.up.insert(host.to_owned()) {
            return;
        }
        tracing::info!(target: "simulations", host, "start");
        self.fabric.power_on(address);
        let fields = self.site.setup(host).fields.unwrap_or_default();
        self.timeline.start(host, self.now, fields);
        self.note_reach();
        let (seed, now) = (self.rng.random(), self.now);
        let machine = self.machines.entry(host.to_owned());
        let machine = machine.or_insert_with(|| Machine::new(host, seed, now));
        if self.scenario.plants(Planted::UnseededOrder) {
            machine.forget_seed();
        }
        if self.scenario.faults.iter().any(|fault| fault.kind == FaultKind::Throttle) {
            machine.make_preemptive();
        }
        machine.run(process(self.site.clone(), host.to_owned(), address));
    }

    /// Ends a process at once.
    pub(super) fn kill(&mut self, host: &str) {
        self.go_on(host);
        if !self.up.remove(host) {
            return;
        }
        self.timeline.stop(host, self.now);
        self.note_reach();
        // First what others see of it, while it is known when it happened.
        if let Some(life) = self.site.life(host) {
            self.observer.died(&life);
            self.holders.died(&life);
            self.site.readers.died(&life);
            self.site.told().known.remove(&life);
        }
        if let Some(address) = self.addresses.get(host) {
            self.fabric.exit(*address);
        }
        if let Some(machine) = self.machines.get_mut(host) {
            machine.kill();
        }
        // Nobody is left who knows of them: they are asked for again.
        if self.running().is_empty() {
            self.site.told().taken_on.clear();
        }
    }

    /// Everything is as it should be again.
    pub(super) fn mend(&mut self) {
        self.fabric.set_now(self.now);
        self.fabric.admit_all();
        self.agenda.clear();
        self.timeline.mended = self.now;
        self.site.told().mended = true;
        self.timeline.end(self.now, |_| true);
        self.weather(self.scenario.network.clone());
        self.all_go_on();
        self.machines.values_mut().for_each(|machine| machine.disk = Disk::Works);
        self.limits.clear();
        self.attacks.clear();
        self.heal_all();
        self.holes.clone().iter().for_each(|hole| self.close_hole(hole));
        // Nodes that were replaced stay away.
        for number in 1..=self.scenario.nodes {
            let host = format!("n{number}");
            let replaced = self.scenario.faults.iter().any(|fault| {
                fault.kind == FaultKind::Drain
                    && fault.lasts.is_none()
                    && fault.node.as_deref() == Some(&host)
            });
            if !replaced {
                self.start(&host);
            }
        }
    }
}
