//! Declared tasks (Rule 49): consumers that read a feed for ever. Their state is the next offset.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use handover::tasks::{Run, RunCx, Running};
use handover::{Cx, Error, Node, NodeBuilder, Result, Retry, Step, Task};
use serde::Deserialize;
use tokio::time::sleep;

use crate::fabric::{Nanos, nanos};
use crate::host::Site;
use crate::observer::Life;
use crate::planted::Planted;
use crate::scenario::Setup;

pub(crate) const KINDS: [&str; 2] = [<Consumer as Task>::KIND, <Consumer as Run>::KIND];
/// The consumers that the operator stops.
pub(crate) const STOPS: [(&str, Stop); 3] =
    [("feed/1", Stop::Pause), ("feed/2", Stop::Cancel), ("tail/1", Stop::Cancel)];
/// The feed is quiet for this long before every twentieth offset.
const QUIET: Duration = Duration::from_secs(4);

/// The table `[consumers]` of a scenario.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Consuming {
    /// How many names of each kind a build declares.
    pub(crate) count: u32,
    /// The time between two offsets.
    pub(crate) step_ms: u64,
    /// Between these seconds, every read fails with a fatal error.
    outage_s: [u64; 2],
    /// At this second the operator pauses or cancels some consumers, until the faults are over.
    pub(crate) stop_s: Option<u64>,
}

impl Default for Consuming {
    fn default() -> Self {
        Self { count: 0, step_ms: 500, outage_s: [0, 0], stop_s: None }
    }
}

impl Consuming {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!((1..=2000).contains(&self.step_ms), "consumers.step_ms: 1 to 2000");
        ensure!(
            self.stop_s.is_none() || self.count > 2,
            "consumers.stop_s: set count to 3 or more"
        );
        Ok(())
    }

    pub(crate) fn outage(&self) -> Range<Nanos> {
        let [from, until] = self.outage_s.map(|at| nanos(Duration::from_secs(at)));
        from..until
    }
}

/// The declarations of a build.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Declares {
    /// The number of each kind's first name. Raising it by one removes a name and adds another.
    from: u32,
    /// The arguments of all consumers.
    args: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Build {
    revision: Option<String>,
    pub(crate) args: String,
    pub(crate) names: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Pause,
    Cancel,
}

/// The reports of the processes. The reads themselves go to an observer.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    pub(crate) builds: BTreeMap<Life, Build>,
    /// When each consumer first saw these arguments in this process.
    pub(crate) args: BTreeMap<(String, Life, String), Nanos>,
    /// When a pause or cancel was accepted.
    pub(crate) stopped: BTreeMap<&'static str, Nanos>,
    /// When the resume or retry was accepted.
    pub(crate) continued: BTreeMap<&'static str, Nanos>,
    /// The process of each consumer's last read.
    places: BTreeMap<String, Life>,
    /// The last time at which one of those changed.
    pub(crate) moved_at: Nanos,
}

/// Declares the consumers of a process's build.
pub(crate) fn declare(
    node: NodeBuilder,
    site: &Arc<Site>,
    life: &Life,
    setup: &Setup,
) -> NodeBuilder {
    let (count, Declares { from, args }) =
        (site.consuming.count, setup.declares.clone().unwrap_or_default());
    if count == 0 {
        return node;
    }
    let names = |numbers: Range<u32>| {
        KINDS.map(|kind| Vec::from_iter(numbers.clone().map(|number| format!("{kind}/{number}"))))
    };
    let (revision, own) = (setup.revision.clone(), names(from..from + count).concat());
    let build = Build { revision, args: args.clone(), names: own };
    site.told().consumers.builds.insert(life.clone(), build);
    let [feeds, tails] = names(match site.planted {
        Some(Planted::NewNamesUndeclared) => from..count,
        Some(Planted::OldNamesDeclared) => 0..from + count,
        _ => from..from + count,
    })
    .map(|names| names.into_iter().map(|name| (name, args.clone())));
    let consumer = || Consumer { site: site.clone(), life: life.clone() };
    node.declare(consumer(), feeds).declare(Running(consumer()), tails)
}

/// Stops a consumer for the operator, or lets it continue once the faults are over.
pub(crate) async fn steer(site: Arc<Site>, node: Node, name: &'static str, stop: Stop) {
    let (task, is_mended) = (node.task(name), site.told().mended);
    let result = match (stop, is_mended) {
        _ if site.planted == Some(Planted::CommandsDropped) => Ok(()),
        (Stop::Pause, false) => task.pause().await,
        (Stop::Cancel, false) => task.cancel().await,
        (Stop::Pause, true) => task.resume().await,
        (Stop::Cancel, true) => task.retry().await,
    };
    tracing::info!(target: "simulations", name, ?stop, is_mended, ?result, "steered");
    if result.is_ok() {
        let consumers = &mut site.told().consumers;
        let accepted = if is_mended { &mut consumers.continued } else { &mut consumers.stopped };
        accepted.entry(name).or_insert(site.fabric.now());
    }
}

struct Consumer {
    site: Arc<Site>,
    life: Life,
}

impl Consumer {
    /// Waits for an offset. Returns false if the consumer has to stop first.
    async fn read(&self, cx: &Cx, args: &str, offset: u64) -> Result<bool> {
        let Self { site, life } = self;
        let name = cx.name().to_owned();
        let seen = (name.clone(), life.clone(), args.to_owned());
        site.told().consumers.args.entry(seen).or_insert(site.fabric.now());
        if site.consuming.outage().contains(&site.fabric.now()) {
            return Err(Error::fatal("the feed is away"));
        }
        let under_way = site.readers.enter(&name, life, cx.fence().epoch.0);
        let step = Duration::from_millis(site.consuming.step_ms);
        if cx.idle(sleep(if offset % 20 == 19 { QUIET } else { step })).await.is_none() {
            return Ok(false);
        }
        under_way.completed(offset);
        let consumers = &mut site.told().consumers;
        if consumers.places.insert(name, life.clone()).as_ref() != Some(life) {
            consumers.moved_at = site.fabric.now();
        }
        Ok(true)
    }

    /// An outage uses up these attempts many times over.
    fn few_attempts() -> Retry {
        Retry::default().attempts(3).delays(Duration::from_millis(500), Duration::from_secs(5))
    }
}

impl Task for Consumer {
    const KIND: &'static str = "feed";
    type Args = String;
    type State = u64;
    type Output = ();

    fn retry(&self) -> Retry {
        Self::few_attempts()
    }

    async fn step(&self, cx: &mut Cx, args: &String, offset: &mut u64) -> Result<Step<()>> {
        *offset += u64::from(self.read(cx, args, *offset).await?);
        Ok(Step::More)
    }
}

impl Run for Consumer {
    const KIND: &'static str = "tail";
    type Args = String;
    type State = u64;
    type Output = ();

    fn retry(&self) -> Retry {
        Self::few_attempts()
    }

    async fn run(&self, cx: &mut RunCx<u64>, args: &String) -> Result<()> {
        let is_forgotten = self.site.planted == Some(Planted::OffsetsForgotten);
        let mut offset = if is_forgotten { 0 } else { cx.state()? };
        while self.read(cx, args, offset).await? {
            offset += 1;
            cx.checkpoint(&offset).await?;
        }
        Ok(())
    }
}
