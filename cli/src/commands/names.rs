//! Names, locks and groups: their table, and `why` for one of them.

use handover::inspect::{NameInfo, NameKind, NamePage, NameQuery, NameUse};
use handover::tasks::Name;
use serde_json::json;

use super::watch;
use crate::args::NameFilter;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain, prompt};
use crate::remote::{Answer, Query, Remote};
use crate::text::{age, counted, joined, suggestion, word};

pub(super) fn run(remote: &Remote, out: &mut Out, args: &NameFilter) -> Outcome {
    let mut filters = Vec::from_iter(args.prefix.clone().map(|prefix| ("prefix", prefix)));
    filters.extend(args.kind.clone().map(|kind| ("kind", kind)));
    filters.extend(args.scope.iter().map(|scope| ("scope", scope.to_string())));
    if let Some(group) = &args.members {
        filters.extend([("name", group.to_string()), ("kind", "member".into())]);
    }
    let ask = || list(remote, &filters, if args.all { usize::MAX } else { args.limit });
    if args.watch.watch {
        return watch::forever(out, &args.watch, ask, |mut page, answer| {
            remarks(&answer.value, args).iter().for_each(|remark| page.text(plain(remark)));
            draw(&mut page, &answer.value.names);
            page
        });
    }
    let answer = ask()?;
    out.either(&answer, |page| draw(page, &answer.value.names));
    if !out.json && !out.is_closed() {
        remarks(&answer.value, args).iter().for_each(|remark| out.note(remark));
    }
    Ok(Code::Done)
}

/// The names, locks and groups with exactly this name, unless there are none or the router cannot say.
pub(super) fn find(remote: &Remote, name: &Name) -> Option<Answer<NamePage>> {
    let found = remote.get::<NamePage>("names", &[("name", name.to_string())]);
    found.ok().filter(|found| found.value.total > 0)
}

/// Explains each name, lock and group that has this name. Returns false if the router reports none.
pub(super) fn why(remote: &Remote, out: &mut Out, name: &Name) -> bool {
    let Some(Answer { value, json }) = find(remote, name) else { return false };
    for (at, info) in value.names.iter().enumerate() {
        out.either(&json["names"][at], |page| {
            page.text(tone(info).of(format!("{} {}", info.name, info.why.text)));
            info.why.advice.iter().for_each(|advice| page.indented(plain(advice)));
            info.why.command.iter().for_each(|command| page.indented(prompt(command)));
        });
    }
    true
}

/// Up to `limit` entries as one page, from as many of the router's pages as that takes.
fn list(remote: &Remote, filters: Query<'_>, limit: usize) -> Result<Answer<NamePage>, Failure> {
    let page = |listed: usize, after: Option<String>| {
        let mut query = vec![("limit", (limit - listed).min(NameQuery::MAX_LIMIT).to_string())];
        query.extend(after.map(|after| ("after", after)));
        remote.get::<NamePage>("names", &[filters, &query].concat())
    };
    let mut all = page(0, None)?;
    let first = all.value.names.len();
    while all.value.names.len() < limit && all.value.next.is_some() {
        let next = page(all.value.names.len(), all.value.next.take())?.value;
        all.value.next = next.next.filter(|_| !next.names.is_empty());
        all.value.names.extend(next.names);
    }
    if all.value.names.len() > first {
        all.json = json!(all.value);
    }
    Ok(all)
}

fn draw(page: &mut Page, names: &[NameInfo]) {
    if names.is_empty() {
        return;
    }
    let has_scopes = names.iter().any(|info| info.scope.is_some());
    let mut head = vec!["NAME", "KIND"];
    head.extend(has_scopes.then_some("SCOPE"));
    head.extend(["HELD BY", "FOR", "WAITING"]);
    page.table(&head, names.iter().map(|info| row(info, has_scopes)).collect());
}

fn row(info: &NameInfo, has_scopes: bool) -> Vec<Span> {
    let node = |of: &NameUse| format!("{}{}", of.node, if of.reachable { "" } else { "?" });
    let holders = match info.kind {
        NameKind::Group => {
            let members = counted(info.holders.iter().map(|it| it.count).sum(), "member");
            format!("{members} on {}", joined(info.holders.iter().map(node)))
        }
        _ => info.holders.first().map_or_else(|| "-".to_owned(), node),
    };
    let waiter = |of: &NameUse| format!("{} on {} ({})", of.count, node(of), age(of.since_unix_ms));
    let or_dash = |text: Option<String>| plain(text.as_deref().unwrap_or("-"));
    let mut cells = vec![plain(&info.name), plain(word(info.kind))];
    cells.extend(has_scopes.then(|| or_dash(info.scope.as_ref().map(ToString::to_string))));
    cells.extend([
        tone(info).of(holders),
        or_dash(info.holders.iter().map(|it| it.since_unix_ms).min().map(age)),
        or_dash((!info.waiters.is_empty()).then(|| joined(info.waiters.iter().map(waiter)))),
    ]);
    cells
}

fn tone(info: &NameInfo) -> Tone {
    if info.holders.iter().all(|it| it.reachable) { Tone::Plain } else { Tone::Warning }
}

/// The limits of a listing. They stand beside the table, so that its lines can be counted and cut.
fn remarks(list: &NamePage, args: &NameFilter) -> Vec<String> {
    let NamePage { seen_by, total, names, next, scopes, unreachable, .. } = list;
    let mut remarks = Vec::new();
    if let Some(scope) = args.scope.as_ref().filter(|scope| !scopes.contains(scope)) {
        let others = suggestion(scope.as_str(), scopes.iter().map(Name::as_str));
        remarks
            .push(format!("{seen_by} has not joined the scope {scope}, so cannot list it{others}"));
    } else if *total == 0 {
        remarks.push(format!("No name, lock or group matches, as {seen_by} sees it."));
    } else if next.is_some() {
        let listed = names.len();
        remarks.push(format!("The first {listed} of {total}; give a longer prefix, or --all."));
    }
    if !unreachable.is_empty() {
        remarks.push(format!(
            "{seen_by} cannot reach {}, so names may be missing. A ? marks the last known state.",
            joined(unreachable)
        ));
    }
    remarks
}
