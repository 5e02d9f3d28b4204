//! The dry run of a drain.

use std::time::{Duration, Instant};

use handover::inspect::{StopCheck, Verdict};
use handover::nodes::NodeId;

use crate::args::CanStop;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Tone, plain};
use crate::remote::{Answer, Remote};
use crate::text::{counted, joined, span};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn run(remote: &Remote, out: &mut Out, args: &CanStop) -> Outcome {
    let until = Instant::now() + args.wait.unwrap_or_default();
    let mut told = None;
    let check = loop {
        let answer = ask(remote, &args.node, args.peek);
        let left = until.saturating_duration_since(Instant::now());
        // The texts count seconds, so the reasons tell whether there is news.
        let (reason, text) = match answer {
            Ok(check) if left.is_zero() || check.value.verdict == Verdict::Yes => break check,
            Ok(Answer { value, .. }) => {
                (value.obstacles.first().map(|it| it.reason.clone()), value.text)
            }
            Err(failure) if !left.is_zero() && failure.may_pass() => {
                (Some(failure.error), failure.message)
            }
            Err(failure) if failure.error == "read_only" => {
                let message =
                    format!("{}; or ask with --peek, which reserves nothing", failure.message);
                return Err(Failure { message, ..failure });
            }
            Err(failure) => return Err(failure),
        };
        if told.replace(reason.clone()) != Some(reason) && !out.json {
            out.note(&format!("{}: {text}; asking again", args.node));
        }
        std::thread::sleep(POLL_INTERVAL.min(left));
    };
    out.either(&check, |page| draw(page, &check.value, args.verbose));
    Ok(if check.value.verdict == Verdict::Yes { Code::Done } else { Code::NotNow })
}

pub(super) fn ask(
    remote: &Remote,
    node: &NodeId,
    peek: bool,
) -> Result<Answer<StopCheck>, Failure> {
    let query = [("node", node.to_string())];
    if peek { remote.get("node/can-stop", &query) } else { remote.order("node/can-stop", &query) }
}

pub(super) const fn tone(verdict: Verdict) -> Tone {
    match verdict {
        Verdict::Yes => Tone::Good,
        Verdict::No => Tone::Bad,
        _ => Tone::Warning,
    }
}

pub(super) fn draw(page: &mut Page, check: &StopCheck, verbose: bool) {
    page.text(tone(check.verdict).of(format!("{}: {}", check.node, check.text)));
    for obstacle in &check.obstacles {
        if !check.text.contains(&obstacle.text) {
            page.text(tone(obstacle.verdict).of(format!("also: {}", obstacle.text)));
        }
        page.indented(plain(&obstacle.advice));
    }
    let takers =
        joined(check.takers.iter().map(|taker| format!("{} to {}", taker.tasks, taker.node)));
    let takers = if takers.is_empty() { takers } else { format!("; a drain would give {takers}") };
    page.text(plain(format!("The node holds {}{takers}.", counted(check.tasks, "task"))));
    if !check.only_here.is_empty() {
        let tasks = counted(check.only_here.len(), "task");
        page.text(plain(format!(
            "Only this node has the state of {tasks}. Drain the node; do not kill it."
        )));
    }
    if let Some(votes) = check.votes {
        page.text(plain(format!(
            "Voters that would remain: {}; a majority is {}.",
            votes.staying, votes.needed
        )));
    }
    if let Some(ms) = check.reserved_ms {
        page.text(plain(format!("The next stop is reserved for this node for {}.", span(ms))));
    }
    if verbose {
        details(page, check);
    }
}

fn details(page: &mut Page, check: &StopCheck) {
    let moves = check.moves.iter().map(|it| {
        vec![plain(&it.task), it.to.as_ref().map_or_else(|| Tone::Bad.of("no node"), plain)]
    });
    let steps = check.long_steps.iter().map(|step| {
        vec![
            plain(&step.task),
            plain(format!("{}, against a budget of {}", span(step.step_ms), span(check.budget_ms))),
        ]
    });
    let alone = check.only_here.iter().map(|name| vec![plain(name)]);
    let tables: [(&[&str], Vec<_>); 3] = [
        (&["TASK", "WOULD GO TO"], moves.collect()),
        (&["TASK", "STEP THAT WOULD BE INTERRUPTED"], steps.collect()),
        (&["STATE ON THIS NODE ALONE"], alone.collect()),
    ];
    for (head, rows) in tables.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        page.blank();
        page.table(head, rows);
    }
}
