//! Votes (Rule 25): in `quorum` a session has a name only while a majority of the voters hears it and has given
//! the name to it, and to nobody since.
//!
//! A vote is a lease that echoes renew. A [`Voter`] gives a name that it has given to somebody else only when that
//! session has let go of it, or has been silent for T; and a session counts a voter's echoes only as long as none
//! has been missing for F since it asked ([`Votes`]). So whoever was replaced at a voter has ceased to count it
//! F + S + ε ≤ T after it was last heard there, and of two majorities one voter is in both: two sessions never have
//! a name at once.

mod support;
#[cfg(test)]
mod tests;
mod voter;

pub use support::{Echoes, Votes};
pub use voter::{Ballot, Denial, Seen, Voter};
