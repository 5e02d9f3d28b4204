//! A run starts or resumes on this node, by a call of `run`, by a takeover or after a restart.
//!
//! `start` chooses the node for a new run. That node publishes a claim, which passes these states of `Activity`:
//!
//! 1. `Settling`: `settle` asks the peers, or only the `witnesses`, whether the name is free. `answer` is their side.
//! 2. `Finding` and `Fetching`: `recover` gets the best checkpoint, unless the run is new.
//! 3. `Voting`: in the mode `quorum`, `voting` collects a majority.
//! 4. `Running`: `recover` starts the loop.
//!
//! Start reading at `Task::on_run`, and continue at `Task::claim`.
//!
//! `boot` and `found` resume tasks from disk after a restart, `restart` makes them wait for the nodes that stopped
//! last, and `late` handles a node that returns after that wait. `check` keeps tasks from a node whose service is not
//! ready.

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
