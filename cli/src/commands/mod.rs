//! The commands.

mod bulk;
mod can_stop;
mod controls;
mod directory;
mod drain;
mod events;
mod explain;
mod history;
mod kinds;
mod names;
mod orders;
mod schedules;
mod signal;
mod status;
mod task;
mod tasks;
mod timeline;
mod watch;

use clap::CommandFactory;
use handover::inspect::{BulkCommand, Overview};
use handover::nodes::NodeId;
use serde_json::json;

use self::controls::Group;
use crate::args::{Args, Command, Common};
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::remote::Remote;
use crate::text::joined;

pub(crate) fn run(command: Command, common: &Common, out: &mut Out) -> Outcome {
    let remote = || Remote::new(common);
    match command {
        Command::Status { check, watch } => status::run(&remote()?, out, check, &watch),
        Command::Why { name } => task::why(&remote()?, out, &name),
        Command::Show { name } => task::show(&remote()?, out, &name),
        Command::Data { name } => task::data(&remote()?, out, &name),
        Command::Kinds(args) => kinds::run(&remote()?, out, &args),
        Command::Tasks(args) => tasks::run(&remote()?, out, &args),
        Command::Names(args) => names::run(&remote()?, out, &args),
        Command::CanStop(args) => can_stop::run(&remote()?, out, &args),
        Command::Drain(args) => drain::run(&remote()?, out, &args),
        Command::Cordon { node } => orders::cordon(&remote()?, out, &node, true),
        Command::Uncordon { node } => orders::cordon(&remote()?, out, &node, false),
        Command::StopWaiting { node } => orders::stop_waiting(&remote()?, out, &node),
        Command::Twice { since, check } => history::twice(&remote()?, out, since, check),
        Command::History(args) => history::list(&remote()?, out, &args),
        Command::Events => events::run(&remote()?, out, common.timeout),
        Command::Pause(tasks) => bulk::run(&remote()?, out, BulkCommand::Pause, &tasks),
        Command::Resume { all_parked: true, .. } => orders::resume_parked(&remote()?, out),
        Command::Resume { tasks, .. } => bulk::run(&remote()?, out, BulkCommand::Resume, &tasks),
        Command::Cancel { tasks, without_undo: true } => {
            Ok(orders::give(&remote()?, out, "cancel-without-undo", &tasks.names, None))
        }
        Command::Cancel { tasks, .. } => bulk::run(&remote()?, out, BulkCommand::Cancel, &tasks),
        Command::Retry { tasks, from: Some(step) } => {
            Ok(orders::give(&remote()?, out, "retry", &tasks.names, Some(("from", step))))
        }
        Command::Retry { tasks, .. } => bulk::run(&remote()?, out, BulkCommand::Retry, &tasks),
        Command::Dismiss(tasks) => bulk::run(&remote()?, out, BulkCommand::Dismiss, &tasks),
        Command::DropDeadLetters { names } => {
            Ok(orders::give(&remote()?, out, "drop-dead-letters", &names, None))
        }
        Command::PauseKind { kind, reason } => {
            controls::pause(&remote()?, out, Group::Kind, kind.as_str(), reason)
        }
        Command::PauseKey { key, reason } => {
            controls::pause(&remote()?, out, Group::Key, key.as_str(), reason)
        }
        Command::ResumeKind { kind } => {
            controls::resume(&remote()?, out, Group::Kind, kind.as_str())
        }
        Command::ResumeKey { key } => controls::resume(&remote()?, out, Group::Key, key.as_str()),
        Command::Rate { key: Some(key), rate: Some(rate) } => {
            controls::set_rate(&remote()?, out, &key, rate.0)
        }
        Command::Rate { key, .. } => controls::list_rates(&remote()?, out, key.as_ref()),
        Command::Schedules => schedules::list(&remote()?, out),
        Command::Schedule { action, name } => schedules::act(&remote()?, out, &action, &name),
        Command::Signal { name, signal, value, key } => {
            signal::send(&remote()?, out, (&name, &signal), &value, key)
        }
        Command::Move { names, to } => {
            Ok(orders::give(&remote()?, out, "move", &names.names, Some(("to", to.to_string()))))
        }
        Command::Explain(settings) => explain::run(common, out, settings),
        Command::Dir { path } => directory::run(out, &path),
        Command::Keygen => keygen(out),
        Command::Completions { shell } => Ok(completions(out, shell)),
    }
}

/// 256 bits, in characters that need no quoting in a shell, a URL or a manifest.
fn keygen(out: &mut Out) -> Outcome {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| {
        Failure::new(
            Code::Failed,
            "no_randomness",
            format!("the system gives no random bytes: {error}"),
        )
    })?;
    let secret: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    match out.json {
        true => out.value(&json!({ "secret": secret })),
        false => out.write(format!("{secret}\n").as_bytes()),
    }
    Ok(Code::Done)
}

fn completions(out: &mut Out, shell: clap_complete::Shell) -> Code {
    // The generator panics on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "handover", &mut script);
    match out.json {
        true => out.value(&json!({ "script": String::from_utf8_lossy(&script) })),
        false => out.write(&script),
    }
    Code::Done
}

/// Fails for a node that the cluster does not know, so that a typo does not pass for an empty answer.
fn check_node(remote: &Remote, node: &NodeId) -> Result<(), Failure> {
    let nodes = remote.get::<Overview>("overview", &[])?.value.nodes;
    if nodes.iter().any(|info| info.node == *node) {
        return Ok(());
    }
    let known = joined(nodes.iter().map(|info| &info.node));
    let message = format!("no node is called {:?}: the nodes are {known}", node.as_str());
    Err(Failure::new(Code::NotFound, "unknown_node", message))
}
