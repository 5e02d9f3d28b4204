//! A run starts or resumes on this node, by a call of `run`, by a takeover or after a restart.
//!
//! `start` chooses the node for a new run. That node publishes a claim, which passes these states of `Activity`:
//!
//! 1. `Settling`: `settle` asks the peers, or only the `witnesses`, whether the name is free. `answer` is their side.
//! 2. `Finding` and `Fetching`: `recover` gets the best checkpoint, unless the run is new.
//! 3. `Voting`: `voting` collects a majority in the mode `quorum`, and in any mode may wait for the start to be stored.
//! 4. `Running`: `recover` starts the loop.
//!
//! Start reading at `Task::on_run`, and continue at `Task::claim`. Before a start, `last_run` chooses the peers to ask
//! about the name's last run, and `share` limits how many runs a node claims by polling the store.
//!
//! `boot` and `found` resume tasks from disk, `restart` makes them wait for the nodes that stopped last, and `late`
//! handles a node that returns after that wait. `check` keeps tasks away from a node whose service is not ready.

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
