//! A run starts or resumes on this node, by a call of `run`, by a takeover or after a restart.
//!
//! `start` chooses the node for a new run. That node publishes a claim, which passes these states of `Activity`:
//!
//! 1. `Settling`: `settle` asks the peers, or only the `witnesses`, whether the name is free. `answer` is their side.
//! 2. `Finding` and `Fetching`: `recover` gets the best checkpoint, unless the run is new.
//! 3. `Voting`: `voting` collects a majority in the mode `quorum`, and in any mode may wait for the start to be stored.
//! 4. `Running`: `recover` starts the loop, and `reason` tells it why it starts here.
//!
//! Start reading at `Task::on_run`, and continue at `Task::claim`. Before a start, `last_run` chooses the peers to ask
//! about the name's last run, and `share` limits how many runs a node claims by polling the store.
//!
//! `boot` and `found` resume tasks from disk, `restart` makes them wait for the nodes that stopped last, and `late`
//! handles a node that returns after that wait. `check` keeps tasks away from a node whose service is not ready.
//!
//! # Entry points
//!
//! The rest of the machine calls only these methods. `tests/entry_points.rs` checks the list.
//!
//! - `answer.rs`: `Machine::on_ask`
//! - `boot.rs`: `Machine::{load_boot, tick_join, start_without_cluster, tick_found_runs}`
//! - `check.rs`: `Task::is_allowed_by_check`, `Machine::{mark_check_overdue, set_check}`
//! - `found.rs`: `Task::{on_peer_found_run, drop_found_run, unclaimed_found_run, found_run_outranks, found_run}`,
//!   `Machine::{has_unclaimed_runs, send_found_runs}`
//! - `last_run.rs`: `Task::expect_tombstone`, `Env::{expect_archive_of, expire_missed_ends}`
//! - `late.rs`: `Task::report_late_state`
//! - `recover.rs`: `Task::{recover_state, on_find_state, on_states, evaluate_finding, fetch_checkpoint, on_get_state,
//!   on_load_failed, on_loaded, on_state_data, evaluate_fetching, start_loop}`
//! - `restart.rs`: `Task::{may_be_stale, delays_commands}`, `Env::{awaited_nodes, awaits_successors, on_restart_status,
//!   skip_awaited_nodes, tick_restart, awaits_nodes_error}`, `Machine::update_has_unclaimed`
//! - `settle.rs`: `Task::{claim, claim_again, replace_local, next_epoch, ask_all_peers, evaluate_callers, on_answer,
//!   evaluate_settling, winning_claim}`, `Env::{next_claim_number, is_void}`, `Machine::{repeat_questions_to,
//!   restart_answer_timeouts}`
//! - `start.rs`: `Task::{on_run, evaluate_claim_waiters, place, refusal_here, choose_node, candidates,
//!   on_start_request, answer_callers}`, `Env::{why_no_candidate, reply_to_all, reply_to}`, `Machine::{on_start_reply,
//!   retry_starts_sent_to, tick_starts}`
//! - `voting.rs`: `Task::{evaluate_voting, on_vote}`, `Env::{has_votes, majority_echoed_at, voters, release_votes,
//!   send_ballots}`, `Machine::{renew_votes, on_ballots}`
//! - `witnesses.rs`: `Env::{note_instability, tick_stability}`

mod answer;
pub(crate) mod boot;
mod check;
pub(crate) mod found;
pub(crate) mod last_run;
pub(crate) mod late;
mod reason;
pub(crate) mod recover;
pub(crate) mod restart;
mod settle;
mod share;
pub(crate) mod start;
pub(crate) mod voting;
mod witnesses;
