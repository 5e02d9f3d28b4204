//! The names of child tasks: `PARENT~RUN/KEY`. The name alone identifies the parent, so the relation needs no field in
//! gossip or on disk.

use serde::{Deserialize, Serialize};

use super::ids::{InvalidName, Name, RunId};
use super::{aside, limits};

/// Whether a child is cancelled with its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bond {
    Attached,
    Detached,
}

/// The run that started a child.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Parent {
    pub name: Name,
    /// The [`tag`] of the parent's run.
    pub run_tag: u32,
}

impl Parent {
    /// The parent that a run's children refer to. A run that was renamed to `NAME.failed-TAG` counts as `NAME`.
    pub fn of(name: &Name, run: u32) -> Self {
        let set_aside = aside::as_parent(name).filter(|it| it.run_tag == run);
        set_aside.unwrap_or_else(|| Self { name: name.clone(), run_tag: run })
    }
}

/// The children whose failures a task has handled, and which a retry of that task leaves alone.
/// Each item is a child's key, or the key of a fan-out with a closing slash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandledKeys(
    #[serde(deserialize_with = "limits::list::<_, _, { HandledKeys::MAX }>")] pub Vec<Name>,
);

impl HandledKeys {
    /// The most keys in the list. [`Header::more_handled`](crate::branch::Header::more_handled) has any further keys.
    pub const MAX: usize = 16;
    pub const MAX_MORE_BYTES: usize = 16 << 10;
}

/// The number of hexadecimal digits of a [`tag`].
const DIGITS: usize = 8;

/// A short id of a run: the random end of its uuid. The run's number would not do, because it can change during the run
/// (Rule 8).
pub const fn tag(run: RunId) -> u32 {
    run.uuid.as_u128() as u32
}

/// The name of a run's child. `None` if the key would make the name look like another parent's child.
pub fn child_name(
    parent: &Name,
    run: RunId,
    bond: Bond,
    key: &str,
) -> Result<Option<Name>, InvalidName> {
    let parent = &Parent::of(parent, tag(run)).name;
    let mark = if bond == Bond::Attached { '~' } else { '+' };
    let name = Name::new(format!("{parent}{mark}{:0DIGITS$x}/{key}", tag(run)))?;
    let is_own = parent_of(&name).is_some_and(|(found, _)| found.name == *parent);
    Ok(is_own.then_some(name))
}

pub fn parent_of(name: &Name) -> Option<(Parent, Bond)> {
    let text = name.as_str();
    text.rmatch_indices(['~', '+']).find_map(|(at, mark)| {
        let (digits, rest) = text[at + 1..].split_at_checked(DIGITS)?;
        let is_tag = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        let run =
            u32::from_str_radix(digits, 16).ok().filter(|_| is_tag && rest.starts_with('/'))?;
        let bond = if mark == "~" { Bond::Attached } else { Bond::Detached };
        Some((Parent { name: Name::new(&text[..at]).ok()?, run_tag: run }, bond))
    })
}

/// The key of a child of this run, attached or detached.
pub fn key_of<'a>(child: &'a Name, parent: &Name, run: RunId) -> Option<&'a str> {
    let parent = &Parent::of(parent, tag(run)).name;
    parent_of(child).filter(|(found, _)| found.name == *parent && found.run_tag == tag(run))?;
    child.as_str().get(parent.as_str().len() + DIGITS + 2..)
}

/// Splits the name or the key of a fan-out's child into the fan-out's part and the child's position.
pub fn split_position(child: &str) -> Option<(&str, usize)> {
    let (fan_out, position) = child.rsplit_once('/')?;
    Some((fan_out, position.parse().ok()?))
}

/// The parent of a name, then that parent's parent, and so on, each with the bond to its child.
pub fn ancestors(name: &Name) -> impl Iterator<Item = (Parent, Bond)> + use<> {
    std::iter::successors(parent_of(name), |(parent, _)| parent_of(&parent.name))
}

/// The [`ancestors`] whose cancellation also cancels this task.
pub fn attached_ancestors(name: &Name) -> impl Iterator<Item = Parent> + use<> {
    ancestors(name).map_while(|(parent, bond)| (bond == Bond::Attached).then_some(parent))
}

/// Separates a limit key from the number of a child's ancestors.
const GENERATION: &str = "~children-";

/// The key under which a child counts if its parent gives it the limit key `key`.
///
/// Each generation has its own count. A task waits only for its children, so it never holds a place
/// that one of them needs, whatever keys the family uses.
pub fn limit_key(key: &str, child: &Name) -> Result<Name, InvalidName> {
    Name::new(format!("{}{GENERATION}{}", Name::new(key)?, ancestors(child).count()))
}

/// The key that the parent has given, if `key` is the result of [`limit_key`].
pub fn given_key(key: &Name) -> Option<Name> {
    let (given, generation) = key.as_str().rsplit_once(GENERATION)?;
    generation.parse::<u8>().ok().and_then(|_| Name::new(given).ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]

    use proptest::prelude::*;
    use uuid::Uuid;

    use super::*;

    const PIECES: &str = "(~|\\+|/|é|0badf00d|~0badf00d/|[a-z]){1,12}";

    proptest! {
        #[test]
        fn a_childs_name_gives_back_its_parent(
            parent in PIECES, key in PIECES, uuid: u128, attached: bool,
        ) {
            let (name, run) = (Name::new(parent).unwrap(), RunId { number: 1, uuid: Uuid::from_u128(uuid) });
            let bond = if attached { Bond::Attached } else { Bond::Detached };
            match child_name(&name, run, bond, &key).unwrap() {
                Some(child) => {
                    prop_assert_eq!(key_of(&child, &name, run), Some(key.as_str()));
                    prop_assert_eq!(parent_of(&child), Some((Parent { name, run_tag: tag(run) }, bond)));
                }
                None => prop_assert!(key.contains("0badf00d/")),
            }
        }
    }

    #[test]
    fn ordinary_names_have_no_parent() {
        for name in
            ["import/42", "a+b@example.org/mail", "~0badf00d/x", "a~0badf00d", "a~0BADF00D/x"]
        {
            assert_eq!(parent_of(&Name::new(name).unwrap()), None, "{name}");
        }
    }
}
