//! The flags that select tasks, for listings and for commands.

use clap::builder::NonEmptyStringValueParser;
use handover::nodes::NodeId;
use handover::tasks::{Kind, Name};

use super::{kind, name, node, time};
use crate::failure::Failure;
use crate::text::date_and_time;

const STATES: [&str; 17] = [
    "stored",
    "starting",
    "moving",
    "recovering",
    "running",
    "paused",
    "parked",
    "quarantined",
    "released",
    "superseded",
    "finished",
    "failed",
    "cancelled",
    "waiting",
    "working",
    "sleeping",
    "held",
];

#[derive(Debug, clap::Args)]
pub(crate) struct Filter {
    /// Only tasks that need an operator, or whose last attempt failed, except dismissed ones
    #[arg(long)]
    pub(crate) failing: bool,
    /// Only tasks of this kind
    #[arg(long, value_parser = kind)]
    pub(crate) kind: Option<Kind>,
    /// Only tasks in this state; working is running, without the sleeping and held tasks
    #[arg(long, value_parser = STATES)]
    pub(crate) state: Option<String>,
    /// Only tasks that this node holds
    #[arg(long, value_parser = node)]
    pub(crate) node: Option<NodeId>,
    /// Only tasks that were enqueued with this key
    #[arg(long, value_parser = name)]
    pub(crate) key: Option<Name>,
    /// Only tasks that ended, or else were requested, at or after this local time, such as 2h,
    /// yesterday or '2026-12-27 22:00'
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<u64>,
    /// Like --since, but before this time; a day stands for its beginning
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    until: Option<u64>,
}

impl Filter {
    /// The router's parameters.
    pub(crate) fn query(
        &self,
        prefix: Option<&str>,
    ) -> Result<Vec<(&'static str, String)>, Failure> {
        if self.since.zip(self.until).is_some_and(|(since, until)| since >= until) {
            return Err(Failure::usage(
                "--since must be earlier than --until; a day stands for its beginning, so all of \
                 yesterday is --since yesterday --until today",
            ));
        }
        let (state, rest) = match self.state.as_deref() {
            rest @ Some("sleeping" | "held") => (None, rest),
            // Released scripts expect `running` to include the sleepers on nodes.
            Some("working") => (Some("running"), Some("awake")),
            state @ Some("waiting") => (state, Some("awake")),
            state => (state, None),
        };
        let all = [
            ("prefix", prefix.map(str::to_owned)),
            ("kind", self.kind.as_ref().map(ToString::to_string)),
            ("key", self.key.as_ref().map(ToString::to_string)),
            ("state", state.map(str::to_owned)),
            ("rest", rest.map(str::to_owned)),
            ("node", self.node.as_ref().map(ToString::to_string)),
            ("failing", self.failing.then(|| "true".into())),
            ("since_unix_ms", self.since.map(|ms| ms.to_string())),
            ("until_unix_ms", self.until.map(|ms| ms.to_string())),
        ];
        Ok(all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
    }

    /// Says how the times were understood, because they are typed in one zone and shown in UTC.
    pub(crate) fn period(&self) -> Option<String> {
        let part = |word, ms: Option<u64>| ms.map(|ms| format!(" {word} {}", date_and_time(ms)));
        let parts: String =
            [part("from", self.since), part("until", self.until)].into_iter().flatten().collect();
        (!parts.is_empty()).then(|| format!("The filter selects times{parts} UTC."))
    }
}

/// The tasks that get a command: named ones, or all that match a filter.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// The tasks; an error for one task does not stop the command
    #[arg(value_name = "NAME", value_parser = name, conflicts_with_all = BY_FILTER)]
    pub(crate) names: Vec<Name>,
    /// Only tasks whose names begin with this prefix
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) prefix: Option<String>,
    #[command(flatten)]
    pub(crate) filter: Filter,
    /// Every task that the command applies to, without a filter
    #[arg(long)]
    pub(crate) all: bool,
    /// Count the matching tasks and show the first ten, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask before changing tasks by filter; scripts need this
    #[arg(short, long)]
    pub(crate) yes: bool,
}

pub(super) const BY_FILTER: [&str; 4] = ["Filter", "prefix", "all", "dry_run"];
