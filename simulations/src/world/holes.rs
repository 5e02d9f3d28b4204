//! Black holes between hosts.

use std::net::Ipv4Addr;

use super::World;
use crate::scenario::Dropped;

/// The black hole of one fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hole {
    /// Pairs of a sender and a receiver.
    directions: Vec<(String, String)>,
    drops: Dropped,
}

impl Hole {
    pub(super) fn new(a: &[String], b: &[String], one_way: bool, drops: Dropped) -> Self {
        let there = a.iter().flat_map(|from| b.iter().map(|to| (from.clone(), to.clone())));
        let back = there.clone().filter(|_| !one_way).map(|(from, to)| (to, from));
        Self { directions: there.chain(back).collect(), drops }
    }

    /// The directions that the verdict treats as partitioned. Heartbeats are small datagrams, so the other holes give no
    /// node a reason to declare a peer dead.
    pub(super) fn unheard(&self) -> impl Iterator<Item = (String, String)> {
        self.directions.iter().filter(|_| self.drops == Dropped::Datagrams).cloned()
    }
}

impl World<'_> {
    pub(super) fn open_hole(&mut self, hole: Hole) {
        tracing::info!(target: "simulations", ?hole, "black hole");
        self.ends_of(&hole).for_each(|(from, to)| self.fabric.open_hole(from, to, hole.drops));
        self.holes.push(hole);
        self.note_reach();
    }

    pub(super) fn close_hole(&mut self, hole: &Hole) {
        let Some(index) = self.holes.iter().position(|open| open == hole) else { return };
        tracing::info!(target: "simulations", ?hole, "black hole ends");
        self.ends_of(hole).for_each(|(from, to)| self.fabric.close_hole(from, to, hole.drops));
        self.holes.remove(index);
        self.note_reach();
    }

    fn ends_of(&self, hole: &Hole) -> impl Iterator<Item = (Ipv4Addr, Ipv4Addr)> {
        let address = |host: &String| self.addresses.get(host).copied();
        hole.directions.iter().filter_map(move |(from, to)| address(from).zip(address(to)))
    }
}
