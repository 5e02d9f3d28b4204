//! The word of peers on sessions that this node does not take in.
//!
//! A peer sends all that it has of a session that the other side's digest does not list, at each exchange and before
//! all else. So it is told that nothing more is wanted: its own entry goes back to it, without a heartbeat.

use std::collections::BTreeSet;

use chitchat::{ChitchatId, Serializable};

use super::digest::{COUNT_AT, Step, entry_len, read, step};

/// The engine takes no longer message.
const LONGEST: usize = 65_507;

/// An entry of a peer's digest that this node has no use for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Declined {
    pub(super) id: ChitchatId,
    pub(super) collected: u64,
    pub(super) version: u64,
    /// Its heart has not beaten for so long that it is dead.
    pub(super) still: bool,
}

impl Declined {
    /// Of an entry that declines. No heart has beaten so rarely.
    pub(super) const HEARTBEAT: u64 = 0;
}

/// Adds the declined sessions to a message for the peer that reported them, as many as fit.
///
/// In a reply only what is dead: the peer could take the word of a reply for all that there is of a session.
pub(super) fn decline(message: Vec<u8>, declined: &[Declined]) -> Vec<u8> {
    let reply = step(&message) != Step::Syn;
    let mut wanted = declined.iter().filter(|entry| entry.still || !reply).peekable();
    if wanted.peek().is_none() {
        return message;
    }
    let Some((listed, rest)) = listed(&message) else {
        return message;
    };
    let mut count = listed.len() as u16;
    let mut added = Vec::new();
    for Declined { id, collected, version, .. } in wanted {
        if message.len() + added.len() + entry_len(id) > LONGEST {
            break;
        }
        if !listed.contains(id) {
            count += 1;
            id.serialize(&mut added);
            Declined::HEARTBEAT.serialize(&mut added);
            collected.serialize(&mut added);
            version.serialize(&mut added);
        }
    }
    let (digest, rest) = message.split_at(message.len() - rest);
    let mut whole = Vec::with_capacity(message.len() + added.len());
    whole.extend_from_slice(digest.get(..COUNT_AT).unwrap_or_default());
    count.serialize(&mut whole);
    whole.extend_from_slice(digest.get(COUNT_AT + size_of::<u16>()..).unwrap_or_default());
    whole.extend_from_slice(&added);
    whole.extend_from_slice(rest);
    whole
}

/// The ids that a message's digest lists, and how many bytes follow it.
fn listed(message: &[u8]) -> Option<(BTreeSet<ChitchatId>, usize)> {
    let mut rest = message.get(COUNT_AT..)?;
    let count: u16 = read(&mut rest).ok()?;
    let mut listed = BTreeSet::new();
    for _ in 0..count {
        listed.insert(read(&mut rest).ok()?);
        rest = rest.get(3 * size_of::<u64>()..)?;
    }
    Some((listed, rest.len()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use chitchat::{ChitchatMessage, Deserializable};

    use super::super::digest::tests::syn_in;
    use super::*;

    fn id(name: &str) -> ChitchatId {
        ChitchatId::new(name, 7, ([127, 0, 0, 1], 4000).into())
    }

    fn declined(name: &str, still: bool) -> Declined {
        Declined { id: id(name), collected: 0, version: 70, still }
    }

    #[test]
    fn a_peers_word_of_the_dead_goes_back_to_it_unless_this_node_lists_them_itself() {
        let message = syn_in("shop", &[(id("a"), 3, 1), (id("b"), 3, 1)]);
        let entries = [declined("b", true), declined("c", true), declined("d", false)];
        let whole = decline(message.clone(), &entries);
        let listed = [(id("a"), 3, 1), (id("b"), 3, 1), (id("c"), 0, 70), (id("d"), 0, 70)];
        assert_eq!(whole, syn_in("shop", &listed));
        assert!(ChitchatMessage::deserialize(&mut &whole[..]).is_ok());

        // In a reply the word counts.
        let reply = |mut message: Vec<u8>| {
            message[3] = 1;
            message
        };
        assert_eq!(decline(reply(message), &entries), reply(syn_in("shop", &listed[..3])));
    }

    #[test]
    fn a_message_does_not_get_too_long() {
        let entries: Vec<_> = (0..2000).map(|i| declined(&format!("{i:050}"), true)).collect();
        let message = decline(syn_in("shop", &[(id("a"), 3, 1)]), &entries);
        assert!((65_000..=LONGEST).contains(&message.len()), "{}", message.len());
        assert!(ChitchatMessage::deserialize(&mut &message[..]).is_ok());
    }
}
