//! Placement filters, which select the nodes that may run a task by label or by id.

use serde::{Deserialize, Serialize};

use super::ids::{InvalidName, Label, NodeId};
use super::limits;

/// A restriction on which nodes may run a task. By default, all nodes may. A node must satisfy
/// every condition that you add.
///
/// The restriction applies to the whole run, including takeovers and handovers. If no matching node
/// is left, the task is parked until one is available.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nodes {
    #[serde(
        rename = "l",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::FILTER_ITEMS }>"
    )]
    labels: Vec<Label>,
    #[serde(
        rename = "o",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::FILTER_ITEMS }>"
    )]
    only: Vec<NodeId>,
    #[serde(
        rename = "e",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::FILTER_ITEMS }>"
    )]
    except: Vec<NodeId>,
}

impl Nodes {
    /// Allows every node.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Restricts the selection to nodes that have all of these labels (`NodeBuilder::labels`).
    ///
    /// # Errors
    /// A label is invalid, or the list would have more than 16 entries.
    pub fn labelled<L: AsRef<str>>(
        mut self,
        labels: impl IntoIterator<Item = L>,
    ) -> Result<Self, InvalidNodes> {
        for label in labels {
            add_unique(&mut self.labels, Label::new(label)?)?;
        }
        Ok(self)
    }

    /// Restricts the selection to the nodes with these ids.
    ///
    /// # Errors
    /// An id is invalid, or the list would have more than 16 entries.
    pub fn only<N: AsRef<str>>(
        mut self,
        nodes: impl IntoIterator<Item = N>,
    ) -> Result<Self, InvalidNodes> {
        for node in nodes {
            add_unique(&mut self.only, NodeId::new(node)?)?;
        }
        Ok(self)
    }

    /// Excludes the nodes with these ids.
    ///
    /// # Errors
    /// An id is invalid, or the list would have more than 16 entries.
    pub fn except<N: AsRef<str>>(
        mut self,
        nodes: impl IntoIterator<Item = N>,
    ) -> Result<Self, InvalidNodes> {
        for node in nodes {
            add_unique(&mut self.except, NodeId::new(node)?)?;
        }
        Ok(self)
    }

    /// Describes the filter for messages, as in "with the label gpu, other than a".
    #[doc(hidden)]
    pub fn describe(&self) -> String {
        fn part<T: ToString>(lead: &str, items: &[T], between: &str) -> Option<String> {
            let items: Vec<String> = items.iter().map(T::to_string).collect();
            (!items.is_empty()).then(|| format!("{lead} {}", items.join(between)))
        }
        let parts = [
            part("with the label", &self.labels, " and "),
            part("named", &self.only, " or "),
            part("other than", &self.except, " and "),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn allows(&self, node: &NodeId, labels: &[Label]) -> bool {
        self.labels.iter().all(|label| labels.contains(label))
            && (self.only.is_empty() || self.only.contains(node))
            && !self.except.contains(node)
    }
}

/// The reason why a selection of nodes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidNodes {
    /// A node id or label is invalid.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// The list is too long to be gossiped with each run.
    #[error(
        "at most {limit} nodes or labels can be listed: give the nodes a common label, and \
         select that label"
    )]
    TooMany {
        /// The maximum number of entries.
        limit: usize,
    },
}

fn add_unique<T: PartialEq>(to: &mut Vec<T>, new: T) -> Result<(), InvalidNodes> {
    if to.contains(&new) {
        return Ok(());
    }
    if to.len() == limits::FILTER_ITEMS {
        return Err(InvalidNodes::TooMany { limit: limits::FILTER_ITEMS });
    }
    to.push(new);
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_node_must_satisfy_every_condition() {
        let labels = ["gpu", "eu"].map(|label| Label::new(label).unwrap());
        let admits = |nodes: Nodes, node: &str| nodes.allows(&NodeId::new(node).unwrap(), &labels);
        assert!(admits(Nodes::all(), "a"));
        assert!(admits(Nodes::all().labelled(["eu", "gpu"]).unwrap(), "a"));
        assert!(!admits(Nodes::all().labelled(["eu", "ssd"]).unwrap(), "a"));
        let some = || Nodes::all().only(["a", "b"]).unwrap();
        assert!(admits(some(), "a") && !admits(some(), "c"));
        assert!(!admits(some().except(["a"]).unwrap(), "a"));
        assert!(!admits(some().labelled(["ssd"]).unwrap(), "a"));
    }

    #[test]
    fn a_filter_that_would_not_be_gossiped_is_refused_where_it_is_made() {
        let many = |count| Nodes::all().only((0..count).map(|i| format!("n{i}")));
        assert!(many(limits::FILTER_ITEMS).is_ok());
        assert_eq!(many(17), Err(InvalidNodes::TooMany { limit: 16 }));
        assert!(Nodes::all().labelled([""]).is_err());
        assert!(many(16).unwrap().only(["n3"]).is_ok(), "it is there already");
    }
}
