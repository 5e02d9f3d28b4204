//! Whether the answers of its seeds allow a node to found a cluster (Rule 44).

use std::collections::BTreeSet;

use crate::ids::SessionId;

/// The result of a handshake with one address that the seeds list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedAnswer {
    Own,
    /// A node with this cluster's name and key has answered.
    Node(SessionId),
    /// The connection was accepted, and the handshake failed.
    Stranger,
    Refused,
    /// Nothing answered in time.
    Silent,
    /// The host name has no address, or the external store that lists the seeds did not answer.
    Unresolved,
}

/// Whether this node and the nodes that it `has_met` by gossip are a majority of those listed, and
/// no answer points to a cluster that is running already.
pub(crate) fn may_found(answers: &[SeedAnswer], has_met: impl Fn(&SessionId) -> bool) -> bool {
    let (mut met, mut absent) = (BTreeSet::new(), 0);
    for answer in answers {
        match answer {
            SeedAnswer::Own => {}
            SeedAnswer::Node(session) if has_met(session) => drop(met.insert(session)),
            // Either answer may come from a cluster that already runs the tasks, so a majority of new nodes is not
            // enough.
            SeedAnswer::Node(_) | SeedAnswer::Stranger => return false,
            SeedAnswer::Refused | SeedAnswer::Silent | SeedAnswer::Unresolved => absent += 1,
        }
    }
    !answers.is_empty() && met.len() + 1 > absent
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use uuid::Uuid;

    use super::SeedAnswer::{Own, Refused, Silent, Stranger, Unresolved};
    use super::*;
    use crate::ids::NodeId;

    fn node(id: &str) -> SeedAnswer {
        SeedAnswer::Node(SessionId::new(NodeId::new(id).unwrap(), Uuid::nil()))
    }

    #[test]
    fn founding_needs_a_majority_and_no_stranger() {
        for (answers, expected, case) in [
            (vec![], false, "nothing is known yet"),
            (vec![Own], true, "a single replica"),
            (vec![Unresolved], false, "DNS is away"),
            (vec![Own, Refused], false, "half is no majority"),
            (vec![Own, node("b"), Silent], true, "two of three"),
            (vec![node("b")], true, "a list without this node"),
            (vec![Own, node("b"), node("b"), Silent, Silent], false, "two addresses of one node"),
            (vec![Own, node("b"), node("c"), Stranger], false, "a surge with a new key"),
            (vec![Own, node("b"), node("c"), node("unmet")], false, "gossip is blocked"),
        ] {
            assert_eq!(may_found(&answers, |it| it.node.as_str() != "unmet"), expected, "{case}");
        }
    }
}
