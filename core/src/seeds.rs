//! Whether the answers of its seeds allow a node to found a cluster (Rule 44).

use std::collections::BTreeSet;

use crate::ids::SessionId;

/// The result of a handshake with one address that the seeds list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedAnswer {
    OwnAddress,
    /// A node with this cluster's name and key has answered.
    Node(SessionId, Stance),
    /// The connection was accepted, and the handshake failed.
    BadHandshake,
    Refused,
    /// Nothing answered in time.
    Silent,
    /// The host name has no address, or the store that lists the seeds did not answer.
    Unresolved,
}

/// A seed's word on whether it may be part of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stance {
    /// It has finished joining, or does not say.
    MayBeUp,
    Joining,
    /// It is joining, knows of no node that may be up, and leaves the founding to the node that has asked.
    WaitsForAsker,
}

/// Which node is to found the cluster, in this node's view, if the seeds answer only over TCP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Founding {
    /// This node has finished joining, or has not asked its seeds.
    #[default]
    MayBeUp,
    /// One of the seeds may be up.
    Nobody,
    /// The smallest session among this node and its seeds, all of which are joining.
    By(SessionId),
}

impl Founding {
    /// The view of a joining node.
    pub fn choose(me: &SessionId, answers: &[SeedAnswer]) -> Self {
        let founder = answers.iter().try_fold(me, |smallest, answer| match answer {
            SeedAnswer::Node(_, Stance::MayBeUp) => None,
            SeedAnswer::Node(session, _) => Some(smallest.min(session)),
            _ => Some(smallest),
        });
        founder.cloned().map_or(Self::Nobody, Self::By)
    }

    pub fn stance_towards(&self, asker: &SessionId) -> Stance {
        match self {
            Self::MayBeUp => Stance::MayBeUp,
            Self::By(founder) if founder == asker => Stance::WaitsForAsker,
            Self::By(_) | Self::Nobody => Stance::Joining,
        }
    }
}

/// Whether a seed has answered over TCP that gossip has not reached, and that is or may become part of a cluster. This
/// keeps every node from founding another, whatever its settings.
pub(crate) fn has_unmet_rival(
    answers: &[SeedAnswer],
    has_met: impl Fn(&SessionId) -> bool,
) -> bool {
    answers.iter().any(|answer| match answer {
        SeedAnswer::Node(session, stance) => *stance != Stance::WaitsForAsker && !has_met(session),
        _ => false,
    })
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
            SeedAnswer::Node(session, _) if has_met(session) => drop(met.insert(session)),
            // Such a peer may belong to a cluster that already runs the tasks, so not even a majority of new nodes may
            // found another.
            SeedAnswer::Node(..) | SeedAnswer::BadHandshake => return false,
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

    fn session(id: &str) -> SessionId {
        SessionId::new(NodeId::new(id).unwrap(), Uuid::nil())
    }

    fn node(id: &str) -> SeedAnswer {
        SeedAnswer::Node(session(id), Stance::MayBeUp)
    }

    /// The nodes that may found a cluster without gossip, given the seeds of each. A seed that has no list is up.
    fn founders<'a>(lists: &[(&'a str, &str)]) -> Vec<&'a str> {
        let mut views = std::collections::BTreeMap::<String, Founding>::new();
        let mut founders = Vec::new();
        for _round in 0..3 {
            founders.clear();
            for (id, seeds) in lists {
                let ask = |seed: &str| {
                    let view = views.get(seed).cloned().unwrap_or_default();
                    SeedAnswer::Node(session(seed), view.stance_towards(&session(id)))
                };
                let answers: Vec<_> = seeds.split_whitespace().map(ask).collect();
                views.insert((*id).to_owned(), Founding::choose(&session(id), &answers));
                founders.extend((!has_unmet_rival(&answers, |_| false)).then_some(*id));
            }
        }
        founders
    }

    #[test]
    fn nodes_that_share_only_tcp_found_at_most_one_cluster() {
        assert_eq!(founders(&[("a", "b c"), ("b", "a c"), ("c", "a b")]), ["a"]);
        assert_eq!(founders(&[("a", "b"), ("b", "")]), ["b"], "b does not know of a");
        assert_eq!(founders(&[("a", "b up"), ("b", "a up")]), [""; 0]);
        assert_eq!(founders(&[("a", "b"), ("b", "a up")]), [""; 0], "only b knows of the cluster");
        assert!(!has_unmet_rival(&[node("b"), Silent, BadHandshake], |_| true));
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
