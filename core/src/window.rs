//! Limits how many tasks a node hands over at once. A task is *in transfer* from when it stops until its target has its
//! state (Rule 18).

use std::collections::BTreeMap;

use super::ids::Name;

/// A transfer begins only while less than this is in transfer, so that one more state still fits into a link's queue.
pub const WINDOW_BYTES: usize = 16 << 20;

/// How many small states are in transfer at once by default. A lower number shortens the longest downtime, but tasks
/// whose steps end together must then queue.
pub const DEFAULT_TRANSFERS: usize = 16;

/// Replaces [`DEFAULT_TRANSFERS`] in a congested drain. Between nodes with CPU limits, a round trip takes hundreds of milliseconds.
pub const WIDE_TRANSFERS: usize = 128;

/// The handovers in progress, each with the bytes that it counts against [`WINDOW_BYTES`].
///
/// Whether a transfer may begin does not depend on its own size. So small states cannot starve a
/// large one, and the window is exceeded by one state at most.
#[derive(Clone, Debug)]
pub struct TransferWindow {
    /// The bytes that each transfer counts in addition to its state. This limits the number of small transfers.
    overhead: usize,
    charges: BTreeMap<Name, usize>,
    used_bytes: usize,
}

impl TransferWindow {
    /// A window that holds `slots` small states.
    pub fn new(slots: usize) -> Self {
        Self {
            overhead: WINDOW_BYTES.div_ceil(slots.max(1)),
            charges: BTreeMap::new(),
            used_bytes: 0,
        }
    }

    /// Lets at least [`WIDE_TRANSFERS`] small states be in transfer from now on.
    pub fn widen(&mut self) {
        self.overhead = self.overhead.min(WINDOW_BYTES / WIDE_TRANSFERS);
    }

    /// Whether the other transfers leave capacity for this task's.
    pub fn admits(&self, name: &Name) -> bool {
        self.used_bytes - self.charges.get(name).unwrap_or(&0) < WINDOW_BYTES
    }

    pub fn contains(&self, name: &Name) -> bool {
        self.charges.contains_key(name)
    }

    /// Gives the task a slot for a state of `len` bytes, or corrects the size of its slot.
    pub fn charge(&mut self, name: &Name, len: usize) {
        self.set(name, self.overhead + len);
    }

    /// Like [`TransferWindow::charge`], but eight such transfers share one slot.
    pub fn charge_lightly(&mut self, name: &Name, len: usize) {
        self.set(name, self.overhead.div_ceil(WIDE_TRANSFERS / DEFAULT_TRANSFERS) + len);
    }

    fn set(&mut self, name: &Name, charge: usize) {
        self.used_bytes += charge;
        self.used_bytes -= self.charges.insert(name.clone(), charge).unwrap_or(0);
    }

    pub fn free(&mut self, name: &Name) {
        self.used_bytes -= self.charges.remove(name).unwrap_or(0);
    }

    pub fn clear(&mut self) {
        self.charges.clear();
        self.used_bytes = 0;
    }
}
