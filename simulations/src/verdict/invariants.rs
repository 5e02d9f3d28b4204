//! The invariants, by the identifiers of `docs/internals/protocol/invariants.md`.

use std::fmt;

use handover::Mode;

use serde::{Deserialize, Serialize};

use crate::scenario::{Fault, FaultKind, Scenario};

/// An invariant that the observer can check. A scenario in which it can be broken exercises it, or
/// shows nothing of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Invariant {
    /// An epoch is above those that its node has heard of.
    L2,
    /// Epochs ascend from owner to owner.
    L3,
    /// At most one copy of a task runs where nothing is cut.
    L4,
    /// A node has one session.
    L5,
    /// Copies that a cut allowed run together for no longer than their bound, and end shortly after it.
    L7,
    /// Who is cut off takes nothing over.
    S2,
    /// Who is heard is not missed.
    S3,
    /// A task moves because something has happened.
    S4,
    /// Of copies that meet one survives.
    S7,
    /// In `quorum` nothing runs twice.
    F1,
    /// In `quorum` a node without a majority stops in time.
    F2,
    /// A fenced node begins nothing, and is missed.
    F4,
    /// The store accepts no older owner after a newer one.
    F6,
    /// A cell of the tables of guarantees is true.
    G1,
    /// What is handed over has stopped.
    H1,
    /// Who has handed a task over runs it no more.
    H2,
    /// A lease starts a task once.
    H3,
    /// No step is carried out without the one before it.
    H4Skips,
    /// A handover repeats no step.
    H4Repeats,
    /// A task that has stopped begins elsewhere in time.
    H5,
    /// A confirmed deposit is in its account once.
    M1,
    /// All attempts of an order use one idempotency key.
    M2,
    /// A call is answered by whom it was for.
    N1,
    /// A fenced counter under a lock has every acknowledged addition.
    N2,
    /// A lock's token does not change while the lock is held.
    N3,
    /// A lock has two holders only in a fault, and `with_lock` reports the loss.
    N4,
    /// A free lock is taken promptly, and no waiter starves.
    N5,
    /// The latest replacing registration keeps the name.
    N6,
    /// A declared task runs whenever the faults are over.
    D1,
    /// A declared task runs only on a build that declares it, with that build's arguments.
    D2,
    /// A declared task continues from its furthest state.
    D3,
    /// Declared tasks end evenly spread, and stop moving.
    D4,
    /// A paused or cancelled declared task stays stopped.
    D5,
    /// A finished task is not born anew.
    R7,
    /// A task is taken on.
    V1Start,
    /// A task is carried out to its end.
    V1End,
    /// What it brought can be read, and is right.
    V1Output,
    /// All nodes agree that it has ended.
    V2,
    /// What the copy that stops has done is not lost.
    V3,
    /// A process becomes a node.
    V5Start,
    /// A drain leaves nothing behind.
    V5Drain,
    /// The leases of a task are bounded.
    V6,
    /// A task ends three processes at most.
    V7Processes,
    /// Neither such a task nor a careless release costs work.
    V7Work,
    /// A task of a workload ends as its script says, once, or waits for a stated reason.
    W1,
    /// Nothing waits while its condition holds and a slot is free.
    W2,
    /// Limits, slots, delays and priorities hold.
    W3,
    /// Each effect has one key, and each key one effect.
    W4,
    /// `why` names the true reason.
    W5,
    /// A task's requests to the store in a second are bounded.
    W6,
    /// Timeouts come on time, and only failures cost attempts.
    W7,
    /// Pause, cancel and retry take effect, and no message is served twice.
    W8,
    /// A saga undoes all of its work, in order, or finishes and undoes none.
    W9,
    /// A room answers each call, and keeps each acknowledged write once.
    W10,
    /// A subscriber ends with exactly the events of its room's final state.
    W11,
    /// What is sent again brings nobody back.
    X2,
    /// Another cluster's nodes stay strangers.
    X4,
    /// Nothing that arrives makes a node panic.
    X5,
    /// Who is not known is not answered at length.
    X7,
}

impl Invariant {
    pub(crate) const ALL: [Self; 59] = [
        Self::L2,
        Self::L3,
        Self::L4,
        Self::L5,
        Self::L7,
        Self::S2,
        Self::S3,
        Self::S4,
        Self::S7,
        Self::F1,
        Self::F2,
        Self::F4,
        Self::F6,
        Self::G1,
        Self::H1,
        Self::H2,
        Self::H3,
        Self::H4Skips,
        Self::H4Repeats,
        Self::H5,
        Self::M1,
        Self::M2,
        Self::N1,
        Self::N2,
        Self::N3,
        Self::N4,
        Self::N5,
        Self::N6,
        Self::D1,
        Self::D2,
        Self::D3,
        Self::D4,
        Self::D5,
        Self::R7,
        Self::V1Start,
        Self::V1End,
        Self::V1Output,
        Self::V2,
        Self::V3,
        Self::V5Start,
        Self::V5Drain,
        Self::V6,
        Self::V7Processes,
        Self::V7Work,
        Self::W1,
        Self::W2,
        Self::W3,
        Self::W4,
        Self::W5,
        Self::W6,
        Self::W7,
        Self::W8,
        Self::W9,
        Self::W10,
        Self::W11,
        Self::X2,
        Self::X4,
        Self::X5,
        Self::X7,
    ];

    const fn text(self) -> &'static str {
        match self {
            Self::L2 => "L2 new epochs exceed all known epochs",
            Self::L3 => "L3 epochs ascend",
            Self::L4 => "L4 one copy at a time",
            Self::L5 => "L5 a node has one session",
            Self::L7 => "L7 no overlap over its bound",
            Self::S2 => "S2 an isolated node takes nothing over",
            Self::S3 => "S3 no reachable node is declared dead",
            Self::S4 => "S4 no move without a cause",
            Self::S7 => "S7 one copy survives",
            Self::F1 => "F1 in quorum nothing runs twice",
            Self::F2 => "F2 a node without a majority stops",
            Self::F4 => "F4 a self-fenced node is silent",
            Self::F6 => "F6 the store accepts no older owner",
            Self::G1 => "G1 the documented guarantee holds",
            Self::H1 => "H1 a task stops before its handover",
            Self::H2 => "H2 the source never resumes a handover",
            Self::H3 => "H3 a lease starts once",
            Self::H4Skips => "H4 no step without the one before it",
            Self::H4Repeats => "H4 a handover repeats nothing",
            Self::H5 => "H5 a stopped task resumes in time",
            Self::M1 => "M1 no confirmed answer is lost",
            Self::M2 => "M2 one name gets one key",
            Self::N1 => "N1 a named process answers calls",
            Self::N2 => "N2 a fenced counter loses nothing",
            Self::N3 => "N3 a lock's token never changes",
            Self::N4 => "N4 a lost lock is reported",
            Self::N5 => "N5 each waiter gets the lock",
            Self::N6 => "N6 the latest replacement wins",
            Self::D1 => "D1 a declared task always runs",
            Self::D2 => "D2 a declared task follows its build",
            Self::D3 => "D3 a declared task keeps its state",
            Self::D4 => "D4 declared tasks rest evenly spread",
            Self::D5 => "D5 a stopped declared task stays so",
            Self::R7 => "R7 a task ends once",
            Self::V1Start => "V1 a task is accepted",
            Self::V1End => "V1 a task finishes",
            Self::V1Output => "V1 a result is right",
            Self::V2 => "V2 all nodes know the end",
            Self::V3 => "V3 committed work is not lost",
            Self::V5Start => "V5 a process becomes a node",
            Self::V5Drain => "V5 a drain leaves nothing behind",
            Self::V6 => "V6 leases are bounded",
            Self::V7Processes => "V7 a poison task's crashes are bounded",
            Self::V7Work => "V7 neighbours keep their work",
            Self::W1 => "W1 a task ends or waits for a reason",
            Self::W2 => "W2 nothing waits without a reason",
            Self::W3 => "W3 limits and order hold",
            Self::W4 => "W4 one key for each effect",
            Self::W5 => "W5 why names the true reason",
            Self::W6 => "W6 requests to the store are bounded",
            Self::W7 => "W7 timeouts and attempts are right",
            Self::W8 => "W8 commands take effect",
            Self::W9 => "W9 a saga is finished or undone",
            Self::W10 => "W10 a room keeps each write once",
            Self::W11 => "W11 subscribers see the room's events",
            Self::X2 => "X2 a replayed packet revives no node",
            Self::X4 => "X4 another cluster stays unknown",
            Self::X5 => "X5 no input causes a panic",
            Self::X7 => "X7 no traffic amplification",
        }
    }

    /// Whether it can be broken in a scenario: if so, its runs must exercise it.
    pub(crate) fn applies(self, scenario: &Scenario) -> bool {
        let has =
            |kinds: &[FaultKind]| scenario.faults.iter().any(|fault| kinds.contains(&fault.kind));
        let cuts =
            has(&[FaultKind::Cut, FaultKind::CutOneWay, FaultKind::Suspend, FaultKind::Freeze]);
        // A process that was stopped finds a step that awaits once over by the time it goes on.
        let cuts = cuts || has(&[FaultKind::Pause]) && scenario.tasks.pieces > 1;
        let timing = scenario.timing();
        let foul = |fault: &Fault| !scenario.network.changed(&fault.network).is_fair(&timing);
        let severed =
            has(&[FaultKind::Cut, FaultKind::CutOneWay]) || scenario.faults.iter().any(foul);
        let cuts = cuts || severed;
        let apart = cuts || has(&[FaultKind::Pause]);
        let kills = scenario.tasks.killers.count > 0;
        let losses = has(&[FaultKind::Crash, FaultKind::PowerOff]) || kills;
        let drains = has(&[FaultKind::Drain]);
        // Who comes later may have nothing to hand over.
        let later = |fault: &Fault| {
            let mut others = scenario.faults.iter();
            others.any(|other| other.kind == FaultKind::Start && other.node == fault.node)
        };
        let moves = scenario.faults.iter().any(|f| f.kind == FaultKind::Drain && !later(f));
        let isolates = |fault: &Fault| fault.a.len() == 1 && fault.b.is_empty();
        let others = |fault: &Fault| match fault.b.len() {
            0 => scenario.nodes as usize - fault.a.len(),
            some => some,
        };
        let halves = |fault: &Fault| fault.a.len() > 1 && others(fault) > 1;
        // As long as machines are away, at least.
        let replays = |fault: &Fault| fault.ago.is_some() && fault.lasts > Some(60.0);
        let has_workload = scenario.workload.is_some();
        let has_only_rooms = scenario.workload.is_some_and(|it| it.jobs == 0);
        let has_locks = scenario.locks.count > 0;
        let has_consumers = scenario.consumers.count > 0;
        let has_accounts = scenario.accounts.count > 0;
        match self {
            Self::M1 | Self::M2 => has_accounts,
            Self::D1 | Self::D2 | Self::D3 | Self::D4 => has_consumers,
            Self::D5 => scenario.consumers.stop_s.is_some(),
            Self::N2 | Self::N3 | Self::N4 | Self::N5 => has_locks,
            Self::W2 | Self::W10 | Self::W11 => has_workload,
            Self::W1 | Self::W3 | Self::W4 | Self::W5 | Self::W7 | Self::W8 | Self::W9 => {
                has_workload && !has_only_rooms
            }
            Self::W6 => has_workload && scenario.mode == Mode::External,
            // The remaining invariants are about tasks.
            _ if (has_locks || has_consumers || has_accounts)
                && !has_workload
                && scenario.tasks.count == 0 =>
            {
                false
            }
            Self::L4 => !has_only_rooms,
            Self::V5Start => true,
            Self::X5 => scenario.nodes > 1,
            Self::G1 => !scenario.promises.is_empty(),
            // A promise states what its scenario must exercise.
            _ if !scenario.promises.is_empty() => false,
            // Most others are about the tasks that count, and a workload has none.
            _ if has_workload => false,
            Self::F6 => scenario.mode == Mode::External && (losses || moves || cuts),
            Self::V3 if scenario.tasks.quiet_ms.is_some() => losses,
            // A drain obstructs no node, so it gives this check nothing to count. An overlap is still a violation.
            Self::S3 => {
                scenario.nobody_missed && scenario.faults.iter().any(|f| f.kind != FaultKind::Drain)
            }
            // In `lonely` who is cut off by itself may stop in time.
            Self::L7 if scenario.mode == Mode::Lonely => {
                let unheard = scenario.timing().overlap_unheard(&scenario.pace());
                let overlaps = |fault| halves(fault) || isolates(fault) && !unheard.is_zero();
                scenario.faults.iter().any(overlaps)
            }
            // Only a node that has lost the store as well runs beside another.
            Self::L7 if scenario.mode == Mode::External => {
                has(&[FaultKind::StoreAway]) && scenario.faults.iter().any(isolates)
            }
            Self::L7 => cuts && !scenario.nobody_missed && scenario.mode != Mode::Quorum,
            Self::F1 => apart && !scenario.nobody_missed && scenario.mode == Mode::Quorum,
            Self::F2 => severed && !scenario.nobody_missed && scenario.mode == Mode::Quorum,
            Self::F4 => match scenario.mode {
                _ if scenario.nobody_missed => false,
                // Who slept with all its clocks has not been unheard for long.
                Mode::Quorum => severed || has(&[FaultKind::Suspend]),
                Mode::Lonely => scenario.faults.iter().any(|f| isolates(f) || f.b.len() == 1),
                _ => false,
            },
            Self::S2 | Self::S4 | Self::S7 | Self::V3 | Self::V6
                if scenario.mode != Mode::Available =>
            {
                false
            }
            // Whoever is refused is not silent.
            Self::S2 if has(&[FaultKind::Reject]) && scenario.known_dead => false,
            Self::S2 | Self::S7 | Self::V3 => cuts && !scenario.nobody_missed,
            Self::L2 | Self::L3 | Self::S4 | Self::H5 => losses || moves,
            Self::L5 => scenario.nodes > 1,
            Self::H1 | Self::H2 => moves,
            Self::H4Repeats => drains && !apart && !losses,
            Self::N1 | Self::N6 => scenario.names.count > 0,
            Self::V5Drain => drains,
            Self::V7Processes => kills,
            Self::V7Work => kills || scenario.is_careless(),
            Self::X2 => has(&[FaultKind::PowerOff]) && scenario.faults.iter().any(replays),
            Self::X4 => !scenario.strangers().is_empty(),
            Self::X7 => has(&[FaultKind::Forge]),
            _ => true,
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.text())
    }
}
