//! Voting in the mode `quorum` (Rule 25): a session runs a task only while a majority of the voters reaches it, has
//! granted it the name, and has granted that name to no other session since.
//!
//! A vote is a lease that the voter renews by acknowledging (*echoing*) the holder's datagrams. A [`Voter`] grants a
//! name to another session only when the holder has released it, or has been silent for the failure timeout. The holder
//! counts a vote only if the voter's echoes have never lapsed for the self-fencing timeout since the request
//! ([`Votes`]). That timeout, plus the time to stop and the scheduling lag, is at most the failure timeout, so a
//! replaced holder has stopped by then. Any two majorities share a voter, so two sessions never run a task at once.
//!
//! Start reading at `Voter::vote` (`voter.rs`), and at `Votes::quorum_echoed_at` for the claimant's side (`tally.rs`).

mod tally;
#[cfg(test)]
mod tests;
mod voter;

pub use tally::{Echoes, Votes};
pub use voter::{Ballot, Denial, RivalClaims, Voter};
