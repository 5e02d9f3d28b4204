//! Voting in the mode `quorum` (Rule 25): a session runs a task only while a majority of the voters reaches it, has
//! granted it the name, and has granted that name to no other session since.
//!
//! A vote is a lease that echoes renew. A [`Voter`] grants a name to another session only when the present holder has
//! released it, or has been silent for the failure timeout T. The holder counts a vote only while the voter's echoes
//! have never lapsed for the self-fencing timeout F since the request ([`Votes`]). With the time to stop S and the
//! scheduling lag ε, a replaced holder has therefore stopped F + S + ε ≤ T after its last contact with the voter. Any
//! two majorities share a voter, so two sessions never run a task at once.
//!
//! Start reading at `Voter::vote` for the voter's side, and at `Votes::quorum_echoed_at` for the claimant's.

mod tally;
#[cfg(test)]
mod tests;
mod voter;

pub use tally::{Echoes, Votes};
pub use voter::{Ballot, Denial, RivalClaims, Voter};
