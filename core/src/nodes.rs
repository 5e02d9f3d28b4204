//! Which nodes may run a task: those with certain labels, some, or all but some.

use serde::{Deserialize, Serialize};

use super::ids::{InvalidName, Label, NodeId};
use super::limits;

/// Which nodes may run a task. All may, until something is said; all that is said holds at once.
///
/// It belongs to a run as its arguments do: takeovers and handovers keep to it, and where no such node is left the task
/// is parked until there is one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nodes {
    #[serde(
        rename = "l",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::CHOSEN }>"
    )]
    labels: Vec<Label>,
    #[serde(
        rename = "o",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::CHOSEN }>"
    )]
    only: Vec<NodeId>,
    #[serde(
        rename = "e",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "limits::list::<_, _, { limits::CHOSEN }>"
    )]
    except: Vec<NodeId>,
}

impl Nodes {
    /// Every node.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Of those, the ones that have all these labels (`NodeBuilder::labels`).
    ///
    /// # Errors
    /// One is no label, or there would be more than 16.
    pub fn labelled<L: AsRef<str>>(
        mut self,
        labels: impl IntoIterator<Item = L>,
    ) -> Result<Self, InvalidNodes> {
        for label in labels {
            add(&mut self.labels, Label::new(label)?)?;
        }
        Ok(self)
    }

    /// Of those, the ones that are named so.
    ///
    /// # Errors
    /// One is no node id, or there would be more than 16.
    pub fn only<N: AsRef<str>>(
        mut self,
        nodes: impl IntoIterator<Item = N>,
    ) -> Result<Self, InvalidNodes> {
        for node in nodes {
            add(&mut self.only, NodeId::new(node)?)?;
        }
        Ok(self)
    }

    /// Of those, all that are named otherwise.
    ///
    /// # Errors
    /// One is no node id, or there would be more than 16.
    pub fn except<N: AsRef<str>>(
        mut self,
        nodes: impl IntoIterator<Item = N>,
    ) -> Result<Self, InvalidNodes> {
        for node in nodes {
            add(&mut self.except, NodeId::new(node)?)?;
        }
        Ok(self)
    }

    /// For people: "with the label gpu, other than a".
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

    /// Whether a node with these labels is among them.
    pub(crate) fn admit(&self, node: &NodeId, labels: &[Label]) -> bool {
        self.labels.iter().all(|label| labels.contains(label))
            && (self.only.is_empty() || self.only.contains(node))
            && !self.except.contains(node)
    }
}

/// Why nodes cannot be chosen like that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidNodes {
    /// No node or label can be named so.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// More than are gossiped with every run.
    #[error("at most {limit} nodes or labels can be listed: give those nodes a label of their own")]
    TooMany {
        /// How many can be.
        limit: usize,
    },
}

fn add<T: PartialEq>(to: &mut Vec<T>, new: T) -> Result<(), InvalidNodes> {
    if to.contains(&new) {
        return Ok(());
    }
    if to.len() == limits::CHOSEN {
        return Err(InvalidNodes::TooMany { limit: limits::CHOSEN });
    }
    to.push(new);
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn who_may_run_a_task_fits_all_that_is_said() {
        let labels = ["gpu", "eu"].map(|label| Label::new(label).unwrap());
        let admits = |nodes: Nodes, node: &str| nodes.admit(&NodeId::new(node).unwrap(), &labels);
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
        assert!(many(limits::CHOSEN).is_ok());
        assert_eq!(many(17), Err(InvalidNodes::TooMany { limit: 16 }));
        assert!(Nodes::all().labelled([""]).is_err());
        assert!(many(16).unwrap().only(["n3"]).is_ok(), "it is there already");
    }
}
