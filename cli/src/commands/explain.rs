//! The promises of a configuration: of the one on the command line, or of a running node's.

use handover::for_admin::explain_with_store;
use handover::{Mode, Node, NodeBuilder, Timing};
use serde::{Deserialize, Serialize};

use crate::args::{Common, Settings};
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Tone, plain};
use crate::remote::{Remote, given_url};

#[derive(Debug, Serialize, Deserialize)]
struct Promises {
    sentences: Vec<String>,
}

pub(super) fn run(common: &Common, out: &mut Out, settings: Settings) -> Outcome {
    let is_bare = settings == Settings::default();
    let (title, promises) = if is_bare && given_url(common).is_some() {
        (
            "The configuration of the node that answers",
            Remote::new(common)?.get("explain", &[])?.value,
        )
    } else {
        let sentences = match settings.mode {
            Some(Mode::External) => explain_with_store(builder(settings)),
            _ => builder(settings).explain(),
        };
        let sentences = sentences.map_err(|error| {
            let message = format!("a node would refuse to start with these settings: {error}");
            Failure::new(Code::BadConfiguration, "refused", message)
        })?;
        let title = if is_bare {
            "The library's defaults"
        } else {
            "These settings, with the defaults for all others"
        };
        (title, Promises { sentences })
    };
    out.either(&promises, |page| {
        page.text(Tone::Strong.of(format!("{title}:")));
        promises.sentences.iter().for_each(|sentence| page.labelled(plain("-"), plain(sentence)));
    });
    Ok(Code::Done)
}

fn builder(settings: Settings) -> NodeBuilder {
    let mode = settings.mode.unwrap_or_default();
    // As the library does: voters keep time with the nodes that they vote for.
    let mut timing = Timing::of_mode(if settings.voters.is_empty() { mode } else { Mode::Quorum });
    for (field, given) in [
        (&mut timing.gossip_interval, settings.gossip_interval),
        (&mut timing.silence_floor, settings.silence_floor),
        (&mut timing.takeover_delay, settings.takeover_delay),
        (&mut timing.stop_grace, settings.stop_grace),
        (&mut timing.fence_after, settings.fence_after),
        (&mut timing.alone_after, settings.alone_after),
        (&mut timing.dead_node_grace, settings.dead_node_grace),
        (&mut timing.retention, settings.retention),
        (&mut timing.tombstone_retention, settings.tombstone_retention),
    ] {
        *field = given.unwrap_or(*field);
    }
    let voters = settings.voters.iter().map(|voter| voter.trim());
    let node = Node::builder("explain").node_id("explain").mode(mode).voters(voters).timing(timing);
    let node = with(node, settings.replicas.map(usize::from), NodeBuilder::replicas);
    let node = with(node, settings.data_dir, NodeBuilder::data_dir);
    let node = with(node, settings.known_dead, NodeBuilder::known_dead);
    let node = with(node, settings.on_lost_state, NodeBuilder::on_lost_state);
    let node = with(node, settings.drain_budget, NodeBuilder::drain_budget);
    let node = with(node, settings.accept_delay, NodeBuilder::accept_delay);
    with(node, settings.checkpoint_every, |node, interval| node.checkpoint_every(interval, 1 << 20))
}

fn with<T>(
    node: NodeBuilder,
    given: Option<T>,
    set: impl FnOnce(NodeBuilder, T) -> NodeBuilder,
) -> NodeBuilder {
    match given {
        Some(value) => set(node, value),
        None => node,
    }
}
