//! Whether the answers of its seeds allow a node to found a cluster (Rule 44).

use std::collections::BTreeSet;

use crate::ids::SessionId;

/// The result of a handshake with one address that the seeds list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedAnswer {
    OwnAddress,
    /// A node with this cluster's name and key has answered.
    Node(SessionId),
    /// The connection was accepted, and the handshake failed.
    BadHandshake,
    Refused,
    /// Nothing answered in time.
    Silent,
    /// The host name has no address, or the external store that lists the seeds did not answer.
    Unresolved,
}

/// Whether this node and the nodes that it `has_met` by gossip are a majority of those listed, and
/// no answer points to a cluster that is running already.
pub(crate) fn may_found_cluster(
    answers: &[SeedAnswer],
    has_met: impl Fn(&SessionId) -> bool,
) -> bool {
    let (mut met, mut absent) = (BTreeSet::new(), 0);
    for answer in answers {
        match answer {
            SeedAnswer::OwnAddress => {}
            SeedAnswer::Node(session) if has_met(session) => drop(met.insert(session)),
            // Such a peer may belong to a cluster that already runs the tasks, so not even a majority of new nodes may
            // found another.
            SeedAnswer::Node(_) | SeedAnswer::BadHandshake => return false,
            SeedAnswer::Refused | SeedAnswer::Silent | SeedAnswer::Unresolved => absent += 1,
        }
    }
    !answers.is_empty() && met.len() + 1 > absent
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use uuid::Uuid;

    use super::SeedAnswer::{BadHandshake, OwnAddress, Refused, Silent, Unresolved};
    use super::*;
    use crate::ids::NodeId;

    fn node(id: &str) -> SeedAnswer {
        SeedAnswer::Node(SessionId::new(NodeId::new(id).unwrap(), Uuid::nil()))
    }

    #[test]
    fn founding_needs_a_majority_and_no_stranger() {
        for (answers, expected, case) in [
            (vec![], false, "nothing is known yet"),
            (vec![OwnAddress], true, "a single replica"),
            (vec![Unresolved], false, "DNS is away"),
            (vec![OwnAddress, Refused], false, "half is no majority"),
            (vec![OwnAddress, node("b"), Silent], true, "two of three"),
            (vec![node("b")], true, "a list without this node"),
            (
                vec![OwnAddress, node("b"), node("b"), Silent, Silent],
                false,
                "two addresses of one node",
            ),
            (vec![OwnAddress, node("b"), node("c"), BadHandshake], false, "a surge with a new key"),
            (vec![OwnAddress, node("b"), node("c"), node("unmet")], false, "gossip is blocked"),
        ] {
            assert_eq!(
                may_found_cluster(&answers, |it| it.node.as_str() != "unmet"),
                expected,
                "{case}"
            );
        }
    }
}
