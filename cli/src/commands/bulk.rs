//! Retry, dismiss, cancel, pause and resume by filter: a dry run, a question, and then batches.

use std::time::Duration;

use handover::for_admin::Backoff;
use handover::inspect::{BulkCommand, BulkCursor, BulkPreview, BulkProgress};
use serde_json::json;

use super::{check_node, kinds, orders, tasks};
use crate::args::{Filter, Selection};
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Tone, plain};
use crate::remote::{Query, Remote};
use crate::text::{self, counted, span};

/// Together, the delays before all resends of a batch outlast a restart or a failover.
const RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
const RESENDS: u32 = 7;

pub(super) fn run(
    remote: &Remote,
    out: &mut Out,
    command: BulkCommand,
    args: &Selection,
) -> Outcome {
    let verb = command.as_str();
    if !args.names.is_empty() {
        return Ok(orders::give(remote, out, verb, &args.names, None));
    }
    let query = args.filter.query(args.prefix.as_deref())?;
    if query.is_empty() && !args.all {
        return Err(Failure::usage(format!(
            "name the tasks to {verb}, or give a filter such as --kind, or --all"
        )));
    }
    let path = format!("tasks/{verb}");
    let preview = remote.get::<BulkPreview>(&path, &query)?;
    let total = preview.value.total;
    if total == 0 {
        args.filter.node.iter().try_for_each(|node| check_node(remote, node))?;
        args.filter.kind.iter().for_each(|kind| kinds::warn_if_unknown(remote, out, kind.as_str()));
    }
    if args.dry_run || !out.json {
        out.either(&preview, |page| draw_preview(page, verb, &preview.value));
    }
    args.filter.period().iter().chain(&hint(command, &args.filter)).for_each(|it| out.note(it));
    if args.dry_run {
        return Ok(Code::Done);
    }
    if !args.yes {
        confirm(out, verb, total)?;
    }
    let batches = Batches { remote, path: &path, query: &query, total };
    let done = batches.send_all(out, preview.value.cursor)?;
    let result = json!({ "total": total, "changed": done.changed, "failed": done.failed, "errors": done.errors });
    out.either(&result, |page| draw_result(page, total, &done));
    Ok(if done.failed > 0 { Code::Failed } else { Code::Done })
}

fn confirm(out: &Out, verb: &str, total: usize) -> Result<(), Failure> {
    let tasks = counted(total, "task");
    // Also if nothing matches, so that a script fails on its first run and not on the day it matters.
    if !out.can_ask() {
        return Err(Failure::usage(format!(
            "nothing was changed: add --yes to {verb} {tasks}, or --dry-run to only look"
        )));
    }
    if total > 0 && !out.confirm(&format!("Do you want to {verb} {tasks}?")) {
        return Err(Failure::new(
            Code::Failed,
            "declined",
            "nothing was changed, because the answer was not yes",
        ));
    }
    Ok(())
}

/// `pause --kind` is easily mistaken for `pause-kind`.
fn hint(command: BulkCommand, filter: &Filter) -> Option<String> {
    let key = filter.key.as_ref().map(|key| ("key", key.as_str()));
    let (group, name) = key.or(filter.kind.as_ref().map(|kind| ("kind", kind.as_str())))?;
    let other = text::command(&format!("{}-{group}", command.as_str()), name);
    match command {
        BulkCommand::Pause => Some(format!(
            "New tasks will still start, and without Postgres so will queued ones. To stop them too, use `{other}`."
        )),
        BulkCommand::Resume => Some(format!("To end a pause of the whole {group}, use `{other}`.")),
        _ => None,
    }
}

fn draw_preview(page: &mut Page, verb: &str, preview: &BulkPreview) {
    tasks::draw(page, &preview.sample);
    if preview.total > preview.sample.len() {
        page.text(plain(format!("and {} more", preview.total - preview.sample.len())));
    }
    page.blank();
    page.text(Tone::Strong.of(format!("Found {} to {verb}.", counted(preview.total, "task"))));
}

fn draw_result(page: &mut Page, total: usize, done: &BulkProgress) {
    page.text(plain(format!("{} got the command.", counted(done.changed, "task"))));
    if done.failed > 0 {
        let tasks = counted(done.failed, "task");
        page.text(Tone::Bad.of(format!("It failed for {tasks}; it is safe to run it again.")));
        done.errors.iter().for_each(|error| page.indented(plain(error)));
    } else if done.changed < total {
        page.text(plain(
            "The others had changed their state; --dry-run shows any that still match.",
        ));
    }
}

struct Batches<'a> {
    remote: &'a Remote,
    path: &'a str,
    query: Query<'a>,
    total: usize,
}

impl Batches<'_> {
    fn send_all(&self, out: &Out, first: BulkCursor) -> Result<BulkProgress, Failure> {
        let mut done = BulkProgress::default();
        done.next = (self.total > 0).then_some(first);
        while let Some(cursor) = done.next.take() {
            let batch = self.send(out, &cursor).map_err(|mut failure| {
                if done.changed > 0 || failure.may_pass() {
                    failure.message += &format!(
                        "; at least {} got the command, and it is safe to run it again",
                        self.share(&done)
                    );
                }
                failure
            });
            done.add(batch?);
            if done.next.is_some() {
                out.progress(&self.share(&done));
            }
        }
        Ok(done)
    }

    fn share(&self, done: &BulkProgress) -> String {
        format!("{} of {}", done.changed, counted(self.total, "task"))
    }

    /// Unlike other commands, a batch may be repeated: its cursor excludes later failures and tasks.
    fn send(&self, out: &Out, cursor: &BulkCursor) -> Result<BulkProgress, Failure> {
        let query = [self.query, &[("cursor", cursor.to_string())]].concat();
        let mut waits = (0..RESENDS).map(|n| RESEND_BACKOFF.nth_delay(n));
        loop {
            let answer = self.remote.order(self.path, &query);
            out.progress("");
            match (answer, waits.next()) {
                (Err(failure), Some(delay)) if failure.may_pass() => {
                    let cause = failure.message.split("; ").next().unwrap_or_default();
                    out.note(&format!(
                        "Trying again in {}: {cause}.",
                        span(delay.as_millis() as u64)
                    ));
                    std::thread::sleep(delay);
                }
                (answer, _) => return answer.map(|batch| batch.value),
            }
        }
    }
}
