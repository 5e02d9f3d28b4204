//! A run starts or resumes on this node.
//!
//! `start` chooses the node, `settle` and `answer` agree on that choice (after `voting` in the mode
//! `quorum`), and `recover` finds the state and starts the loop. `boot` and `found` resume tasks
//! from disk after a restart, `restart` makes them wait for the nodes that stopped last, and `late`
//! handles a node that returns after that wait. `check` keeps tasks from a node whose service is not ready.

pub(crate) mod answer;
pub(crate) mod boot;
pub(crate) mod check;
pub(crate) mod found;
pub(crate) mod last_run;
pub(crate) mod late;
pub(crate) mod recover;
pub(crate) mod restart;
pub(crate) mod settle;
pub(crate) mod share;
pub(crate) mod start;
pub(crate) mod voting;
pub(crate) mod witnesses;
