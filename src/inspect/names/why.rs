//! Turns a name's holders and waiters into one sentence and a next step.

use super::{NameInfo, NameKind, NameUse};
use crate::inspect::Why;
use crate::inspect::words::{count, list, span};
use crate::rules::ids::NodeId;

pub(super) fn explain(info: &NameInfo, me: &NodeId, now_ms: u64) -> Why {
    let NameInfo { kind, scope, holders, waiters, .. } = info;
    let age = |of: &NameUse| span(now_ms.saturating_sub(of.since_unix_ms));
    let nodes = |all: &[NameUse]| list(&Vec::from_iter(all.iter().map(|it| &it.node)));
    let sum = |all: &[NameUse]| all.iter().map(|it| it.count).sum::<usize>();
    let held = |it| format!("held by {} for {}", nodes(holders), age(it));
    let (reason, noun, state) = match (kind, holders.first()) {
        (_, None) => ("lock_free", "a lock", "held by no node".to_owned()),
        (NameKind::Lock, Some(holder)) => ("lock_held", "a lock", held(holder)),
        (NameKind::Name, Some(holder)) => ("name_held", "a name", held(holder)),
        (NameKind::Member, Some(holder)) => ("name_held", "a member of a group", held(holder)),
        (NameKind::Group, Some(_)) => {
            let members = count(sum(holders), "member", "members");
            ("group", "a group", format!("with {members} on {}", nodes(holders)))
        }
    };
    let scope = scope.as_ref().map_or_else(String::new, |scope| format!(" in the scope {scope}"));
    let mut text = format!("is {noun}{scope}, {state}");
    if let Some(first) = waiters.first() {
        let callers = count(sum(waiters), "caller", "callers");
        let waited = if sum(waiters) > 1 { "have waited for up to" } else { "has waited for" };
        text += &format!("; {callers} on {} {waited} {}", nodes(waiters), age(first));
    }
    let unreachable = Vec::from_iter(holders.iter().filter(|it| !it.reachable).cloned());
    if !unreachable.is_empty() {
        let lost = nodes(&unreachable);
        let text = format!("{text}; this is the last known state, as {me} cannot reach {lost}");
        return Why::calm("holder_unreachable", text).advise(
            "check the network and the host; a node keeps its names until it is declared dead",
        );
    }
    let why = Why::calm(reason, text);
    match holders.first() {
        None => why.advise("if this lasts, check whether the waiting nodes reach their peers"),
        Some(NameUse { node, .. }) if !waiters.is_empty() => why.advise(format!(
            "if the holder hangs, restart the process of {node}, which frees the lock"
        )),
        Some(_) => why,
    }
}
