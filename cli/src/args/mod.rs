//! The command line, and its help.

mod filter;
mod names;
mod time;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Parser, Subcommand, ValueHint};
use handover::Mode;
use handover::controls::Rate;
use handover::errors::InvalidRate;
use handover::nodes::NodeId;
use handover::tasks::{Kind, Name, OnLostState};

use self::filter::BY_FILTER;
pub(crate) use self::filter::{Filter, Selection};
pub(crate) use self::names::NameFilter;
use crate::text::parse_duration;

const AFTER: &str = "\
Examples:
  handover status                    Is anything wrong?
  handover why import/8812           Why is this task stalled?
  handover tasks import/ --failing   Which imports are failing?
  handover names report/             Which node holds this lock, and which wait?
  handover kinds                     Is the backlog growing?
  handover pause-kind import         Stop all imports
  handover retry --since 8h          Retry everything that failed tonight
  handover can-stop shop-3           May this node be stopped now?
  handover twice --since 1d          Was anything run twice?
  handover help COMMAND              All options of a command, with examples

Environment:
  HANDOVER_URL     Same as --url: the admin router's address, with its mount
                   path. Addresses in a comma-separated list are tried in turn.
                   A command that may have reached one is never sent to another,
                   unless it selects by filter
  HANDOVER_TOKEN   The router's read token, or its change token to make changes,
                   or its data token to see task data
  TZ               The zone of the times that you type; the output is in UTC
  NO_COLOR         No colours, even on a terminal
  COLUMNS          The width to wrap at
  HTTPS_PROXY, HTTP_PROXY, ALL_PROXY, NO_PROXY   Never used for loopback. NO_PROXY
                   lists hosts, domains and networks

Connections:
  HTTPS trusts only the built-in public root certificates. The program follows
  no redirects, and never prints the token. A token file may use CRLF, a byte
  order mark or UTF-16.

Durations and times:
  A duration needs a unit: 500ms, 90s, 1h30m, 2d. A time is 2h or 30min (ago),
  today, yesterday, 'yesterday 22:00', 22:00 (the most recent), 2026-12-27,
  '2026-12-27 22:00' or RFC 3339. A day stands for its beginning. A time is
  local, unless it ends in an offset or UTC.

Selecting by filter:
  pause, resume, cancel, retry and dismiss first print the number of matching
  tasks and ten of them. On a terminal they then ask. In a script or with --json
  they need --yes. An empty value is refused. After a transient error, a batch
  is repeated up to seven times in about half a minute.

Output:
  --json prints one line for each named task. A command by filter prints the
  fields total, changed, failed and errors. An error has the fields error (one
  word) and message. Piped rows are not wrapped. A closed pipe ends --watch and
  events without changing the exit code.

Exit codes:
  0   Done, or yes
  1   The command was refused or declined, failed for a task of a filter,
      or met another error
  2   The command line or the environment is wrong
  3   An operator should act: --check found a problem, a drain parked tasks or
      left them behind, the draining node died, or a data directory is damaged
  4   No such task, node or schedule
  5   The outcome is unknown: the command may have been carried out, or the
      watched drain may have ended
  69  No handover admin answers, or its release is too old for the command
  75  Not now: the node should not be stopped
  77  The token is missing, wrong, or lacks the right; or task data is off
  78  A node would refuse this configuration
With several names, the first name that fails determines the exit code.";

/// Inspect and control a handover cluster. Any node answers for the whole cluster.
#[derive(Debug, Parser)]
#[command(name = "handover", version, after_help = AFTER, arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options for every command")]
pub(crate) struct Common {
    /// The router's address [default: 127.0.0.1:7070]
    #[arg(long, global = true, value_hint = ValueHint::Url)]
    pub(crate) url: Option<String>,
    /// The file with the token [default: HANDOVER_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// How long to wait for an answer [default: 10s; 40s for changes]
    #[arg(long, global = true, value_name = "DURATION", value_parser = positive)]
    pub(crate) timeout: Option<Duration>,
    /// Print results and errors as JSON, one value per line
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the cluster's problems and its nodes
    #[command(after_help = "Examples:
  handover status --watch
  handover status --check >/dev/null || page-operator")]
    Status {
        /// Exit with 3 if anything needs an operator
        #[arg(long, conflicts_with = "watch")]
        check: bool,
        #[command(flatten)]
        watch: Watch,
    },
    /// Explain what a task is doing or waiting for, and what to do next
    #[command(after_help = "\
If no task has the name, the command explains the registered name, lock or group.

Example:
  handover why import/8812")]
    Why {
        /// The task, name, lock or group
        #[arg(value_parser = name)]
        name: Name,
    },
    /// Show a task's details and history
    #[command(after_help = "Example:\n  handover show import/8812")]
    Show {
        /// The task
        #[arg(value_parser = name)]
        name: Name,
    },
    /// Print a task's arguments, output and state as JSON
    #[command(after_help = "\
The service must allow this with Admin::show_data. If the router has tokens,
the command needs the data token.

Example:
  handover data import/8812 | jq .output")]
    Data {
        /// The task
        #[arg(value_parser = name)]
        name: Name,
    },
    /// Show each kind's tasks, throughput, failures and backlog
    #[command(after_help = "Examples:
  handover kinds --watch
  handover kinds import --day")]
    Kinds(Kinds),
    /// List tasks
    #[command(after_help = "\
A ? marks the last known state of a task whose node has not answered.

Examples:
  handover tasks import/ --failing
  handover tasks --state finished --since yesterday --until today --sort time
  handover tasks --node shop-3 --sort started --reverse --limit 10
  handover tasks --state paused --all --json | jq -r '.tasks[].name'")]
    Tasks(Tasks),
    /// List names, locks and groups, with their holders and waiters
    #[command(after_help = "\
A ? marks the last known state of an unreachable node. The node that answers
knows only the scopes that it has joined. Metadata is never shown.

Examples:
  handover names user/
  handover names --kind lock --watch
  handover names --members room/1")]
    Names(NameFilter),
    /// Ask whether a node may be stopped now: exit 0 for yes, else 75
    #[command(after_help = "\
A yes reserves the next stop for this node for one minute; other nodes must wait.
The reservation needs the change token. With --peek, the read token is enough.

Examples:
  handover can-stop shop-3 --peek -v
  handover can-stop shop-3 --wait 5m && systemctl restart shop")]
    CanStop(CanStop),
    /// Make a node hand its tasks over, as on SIGTERM
    #[command(after_help = "\
The node's process normally exits afterwards. The command asks can-stop first,
and exits with 75 unless the answer is yes. With --watch it exits with 0 after a
clean drain, 3 if tasks were parked or left behind or the node died, and 5 if the
result is unknown. Add another node to --url, because the drained node exits.

Example:
  handover drain shop-3 --watch --url shop-3:7070,shop-4:7070")]
    Drain(Drain),
    /// Stop placing tasks on a node until it restarts; its current tasks stay
    #[command(after_help = "Example:\n  handover cordon shop-3")]
    Cordon {
        /// The node
        #[arg(value_parser = node)]
        node: NodeId,
    },
    /// Let a cordoned node accept tasks again
    #[command(after_help = "Example:\n  handover uncordon shop-3")]
    Uncordon {
        /// The node
        #[arg(value_parser = node)]
        node: NodeId,
    },
    /// Let a waiting node continue without the nodes that are missing
    #[command(after_help = "\
After a full restart, the node and its peers continue from older states. A node that has not met
its cluster starts without it: send the command to that node, and only if no other node runs.
A node without a majority stops counting the members that it misses: be sure that they are gone.
With the id of a lost peer, all nodes stop counting that peer, and `status` stops reporting it.

Example:
  handover stop-waiting shop-1")]
    StopWaiting {
        /// Any node that waits, the only missing node, or a lost peer
        #[arg(value_parser = node)]
        node: NodeId,
    },
    /// Report whether two nodes ran a task, or held a lock, at once
    #[command(after_help = "Example:\n  handover twice --since 1d --check")]
    Twice {
        /// How far back to look, such as 90s, 1h or 2d
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = positive)]
        since: Duration,
        /// Exit with 3 if a task ran twice, or a lock had two holders
        #[arg(long)]
        check: bool,
    },
    /// List moves, crashes, drains, conflicts and commands
    #[command(after_help = "Moves are summarized for each node, unless --task names a task.

Examples:
  handover history --since 2d --node shop-3
  handover history --task import/8812")]
    History(History),
    /// Print events as they happen, until interrupted
    #[command(after_help = "\
When the node stops, the command reconnects, to the next --url if there is one.
It marks where events may be missing.
The command exits if no node answers for a minute, or for --timeout.

Example:
  handover events --json | jq 'select(.event == \"happening\")'")]
    Events,
    /// Stop tasks, and keep their state
    ///
    /// A running step gets 10 s (`stop_grace`) to end. It is then interrupted, and repeated after a
    /// resume. A step with `uninterrupted_for` gets that time instead.
    #[command(after_help = "\
With Postgres, a filter also pauses queued tasks. Otherwise they take the freed slots.
To stop future tasks too, use `handover pause-kind` or `handover pause-key`.

Examples:
  handover pause import/8812 import/8813
  handover pause --kind import --failing")]
    Pause(Selection),
    /// Resume paused, parked or quarantined tasks
    #[command(after_help = "\
A task that is parked because its state is lost resumes without that state.
Run `handover why` first. A filter selects parked or quarantined tasks only if
--state names them.

Examples:
  handover resume import/8812
  handover resume --kind import
  handover resume --all-parked")]
    Resume {
        #[command(flatten)]
        tasks: Selection,
        /// Resume every parked and every quarantined task
        #[arg(long, conflicts_with = "names", conflicts_with_all = BY_FILTER)]
        all_parked: bool,
    },
    /// Cancel tasks permanently
    #[command(after_help = "\
A flow with undos runs them first, and is cancelling until then.

Examples:
  handover cancel import/8812
  handover cancel --key customer/7 --state waiting --dry-run
  handover cancel trip/42 --without-undo")]
    Cancel {
        #[command(flatten)]
        tasks: Selection,
        /// End the named flows without their remaining undos
        #[arg(long, requires = "names", conflicts_with_all = BY_FILTER)]
        without_undo: bool,
    },
    /// Retry failed tasks and their failed children from their last state
    #[command(after_help = "\
An actor delivers its dead letters again, and rings an alarm that has failed.

Examples:
  handover retry import/8812
  handover retry order/42 --from ship
  handover retry --kind import --since 'yesterday 22:00' --yes")]
    Retry {
        #[command(flatten)]
        tasks: Selection,
        /// Forget this step of a flow and all later ones, so that they run again. With `start`, a
        /// cancelled declared task restarts from its initial state
        #[arg(long, value_name = "STEP", requires = "names", conflicts_with_all = BY_FILTER,
            value_parser = NonEmptyStringValueParser::new())]
        from: Option<String>,
    },
    /// Give up on failed tasks, so that they no longer need you
    #[command(after_help = "\
A dismissed task keeps its error and its last state for its retention, by default
seven more days, and can still be retried.
For an actor, the command sets each failing message aside as a dead letter, so
that later messages follow.

Examples:
  handover dismiss import/8812
  handover dismiss --kind import --until today --yes")]
    Dismiss(Selection),
    /// Drop actors' dead letters and failed alarms, for good
    #[command(after_help = "\
To deliver the letters again instead, use `handover retry`.

Example:
  handover drop-dead-letters account/17")]
    DropDeadLetters {
        /// The actors
        #[arg(required = true, value_name = "NAME", value_parser = name)]
        names: Vec<Name>,
    },
    /// Pause all present and future tasks of a kind, in the whole cluster
    #[command(after_help = "\
Queued tasks stay queued, and running tasks stop after their current step.
An unknown kind causes a warning.

Example:
  handover pause-kind import --reason 'the supplier is down'")]
    PauseKind {
        /// The kind
        #[arg(value_parser = kind)]
        kind: Kind,
        /// A note for other operators
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// End the pause of a kind
    #[command(after_help = "Example:\n  handover resume-kind import")]
    ResumeKind {
        /// The kind
        #[arg(value_parser = kind)]
        kind: Kind,
    },
    /// Pause all tasks and throttled calls of a key, in the whole cluster
    #[command(after_help = "An unknown key causes a warning.

Example:
  handover pause-key customer/7 --reason 'migration'")]
    PauseKey {
        /// The key
        #[arg(value_parser = name)]
        key: Name,
        /// A note for other operators
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// End the pause of a key
    #[command(after_help = "Example:\n  handover resume-key customer/7")]
    ResumeKey {
        /// The key
        #[arg(value_parser = name)]
        key: Name,
    },
    /// List the rates of keys, or set one for the whole cluster
    #[command(after_help = "\
Tasks with the key start at the rate. It also replaces the rate that the code
passes to Cx::throttle for the key.

Examples:
  handover rate
  handover rate geocoder 10/s
  handover rate geocoder off")]
    Rate {
        /// The key
        #[arg(value_parser = name)]
        key: Option<Name>,
        /// The new rate, such as 10/s, 600/min or 1/5s; off removes the rate
        #[arg(value_parser = rate)]
        rate: Option<NewRate>,
    },
    /// List the schedules, with their next and last runs
    #[command(after_help = "Example:\n  handover schedules")]
    Schedules,
    /// Start a schedule's task now, or pause or resume the schedule
    #[command(after_help = "Example:\n  handover schedule run nightly-report")]
    Schedule {
        /// The command
        #[arg(value_parser = ["run", "pause", "resume"])]
        action: String,
        /// The schedule
        #[arg(value_parser = name)]
        name: Name,
    },
    /// Send a durable signal to a task
    #[command(after_help = "\
The signal waits until the task reads it.

Examples:
  handover signal order/7 approved true
  handover signal order/7 note '{\"text\": \"call first\"}' --key ticket-88")]
    Signal {
        /// The task
        #[arg(value_parser = name)]
        name: Name,
        /// The signal's name
        #[arg(value_parser = name)]
        signal: Name,
        /// The value, as JSON
        #[arg(default_value = "null", allow_negative_numbers = true, value_parser = json)]
        value: serde_json::Value,
        /// Ignore the signal if the task has received one with this key
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        key: Option<String>,
    },
    /// Hand tasks over to another node
    #[command(after_help = "Example:\n  handover move render/77 render/78 --to shop-1")]
    Move {
        #[command(flatten)]
        names: Names,
        /// The destination node
        #[arg(long, value_name = "NODE", value_parser = node)]
        to: NodeId,
    },
    /// Explain what a configuration guarantees, or why it is refused
    #[command(after_help = "\
With --url or HANDOVER_URL and no settings, the command explains the
configuration of the node that answers. Otherwise the command contacts no node,
and uses the library's defaults for the settings that you omit.

Examples:
  handover explain --mode quorum --voters a,b,c --data-dir /var/lib/shop
  handover explain --silence-floor 4s --drain-budget 8s
  handover explain --url shop-0:7070")]
    Explain(Settings),
    /// Read the data directory of a stopped node; changes nothing
    #[command(after_help = "\
The command needs no cluster, and no write permission. It exits with 3 if it finds
damage. It lists the runs, and says whether a restart would resume them. It refuses
a directory that is in use.

Example:
  handover dir /var/lib/shop")]
    Dir {
        /// The node's data directory
        #[arg(value_hint = ValueHint::DirPath)]
        path: PathBuf,
    },
    /// Generate a random secret for a cluster key or a token
    #[command(after_help = "Example:\n  (umask 077; handover keygen > cluster.key)")]
    Keygen,
    /// Print the completions for a shell
    #[command(after_help = "Examples:
  source <(handover completions bash)
  handover completions fish > ~/.config/fish/completions/handover.fish")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Watch {
    /// Refresh the output until interrupted
    #[arg(short, long)]
    pub(crate) watch: bool,
    /// The refresh interval of --watch
    #[arg(long, default_value = "2s", value_name = "DURATION", value_parser = positive, requires = "watch")]
    pub(crate) interval: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Names {
    /// The tasks; an error for one task does not stop the command
    #[arg(value_name = "NAME", value_parser = name, required = true)]
    pub(crate) names: Vec<Name>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Tasks {
    /// Only tasks whose names begin with this prefix
    pub(crate) prefix: Option<String>,
    #[command(flatten)]
    pub(crate) filter: Filter,
    /// The sort order
    #[arg(long, default_value = "name", value_name = "BY", value_parser = ["name", "kind", "state", "node", "started", "time"])]
    pub(crate) sort: String,
    /// Reverse the order
    #[arg(short, long)]
    pub(crate) reverse: bool,
    /// List at most N tasks
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = count)]
    pub(crate) limit: usize,
    /// Skip the first N tasks
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) offset: usize,
    /// List all matching tasks
    #[arg(short, long, conflicts_with = "limit")]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) watch: Watch,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Kinds {
    /// Only this kind
    #[arg(value_parser = kind)]
    pub(crate) kind: Option<Kind>,
    /// Chart the last day instead of the last hour
    #[arg(long)]
    pub(crate) day: bool,
    #[command(flatten)]
    pub(crate) watch: Watch,
}

/// `None` stands for "off".
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewRate(pub(crate) Option<Rate>);

#[derive(Debug, clap::Args)]
pub(crate) struct CanStop {
    /// The node
    #[arg(value_parser = node)]
    pub(crate) node: NodeId,
    /// Check without reserving the stop
    #[arg(long)]
    pub(crate) peek: bool,
    /// Ask again until the answer is yes, for at most this duration
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// List the node that would take each task
    #[arg(short, long)]
    pub(crate) verbose: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Drain {
    /// The node
    #[arg(value_parser = node)]
    pub(crate) node: NodeId,
    /// Follow the drain to its end, and show the tasks that it waits for
    #[arg(short, long)]
    pub(crate) watch: bool,
    /// Drain the node without asking can-stop
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct History {
    /// How far back to look, such as 90s, 1h or 2d
    #[arg(long, default_value = "2d", value_name = "DURATION", value_parser = positive)]
    pub(crate) since: Duration,
    /// Only the entries about this task or lock
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub(crate) task: Option<Name>,
    /// Only the entries recorded by or about this node
    #[arg(long, value_parser = node)]
    pub(crate) node: Option<NodeId>,
    /// List the newest N entries; 10000 at most
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) limit: u16,
}

/// Each setting has the name of its method of `NodeBuilder`, or of its field of `Timing`.
#[derive(Debug, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Settings, named as in NodeBuilder and Timing")]
pub(crate) struct Settings {
    /// How nodes behave during a network partition
    #[arg(long, value_parser = modes())]
    pub(crate) mode: Option<Mode>,
    /// The voters for the mode quorum, separated by commas
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    pub(crate) voters: Vec<String>,
    /// How many other nodes keep each checkpoint
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=64))]
    pub(crate) replicas: Option<u8>,
    /// The node's data directory; the command does not access it
    #[arg(long, value_name = "PATH")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Whether a refused connection proves that a process has died
    #[arg(long, value_name = "BOOL")]
    pub(crate) known_dead: Option<bool>,
    /// What happens to a task that has lost every copy of its checkpoint
    #[arg(long, value_name = "CHOICE", value_parser = choices())]
    pub(crate) on_lost_state: Option<OnLostState>,
    /// How long a drain waits for steps
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) drain_budget: Option<Duration>,
    /// How long a draining node still accepts requests
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) accept_delay: Option<Duration>,
    /// The time between two checkpoints
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) checkpoint_every: Option<Duration>,
    /// The time between two rounds of gossip
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) gossip_interval: Option<Duration>,
    /// The failure timeout: how long a node must be silent to be declared dead
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) silence_floor: Option<Duration>,
    /// The delay before the next candidate node attempts a takeover
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) takeover_delay: Option<Duration>,
    /// How long a task may take to stop before its step is dropped
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) stop_grace: Option<Duration>,
    /// How long an isolated node keeps running tasks in lonely and quorum
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) fence_after: Option<Duration>,
    /// How long a node that reaches no peer waits before a takeover
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) alone_after: Option<Duration>,
    /// How long a dead node is remembered
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) dead_node_grace: Option<Duration>,
    /// How long a task's output stays readable
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) retention: Option<Duration>,
    /// How long a task's tombstone is kept after the retention
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) tombstone_retention: Option<Duration>,
}

fn modes() -> impl TypedValueParser<Value = Mode> {
    PossibleValuesParser::new(["available", "lonely", "quorum", "external"]).map(
        |mode| match &*mode {
            "lonely" => Mode::Lonely,
            "quorum" => Mode::Quorum,
            "external" => Mode::External,
            _ => Mode::Available,
        },
    )
}

fn choices() -> impl TypedValueParser<Value = OnLostState> {
    PossibleValuesParser::new(["park", "restart", "use-older"]).map(|choice| match &*choice {
        "restart" => OnLostState::Restart,
        "use-older" => OnLostState::UseOlder,
        _ => OnLostState::Park,
    })
}

fn name(text: &str) -> Result<Name, handover::errors::InvalidName> {
    Name::new(text)
}

fn kind(text: &str) -> Result<Kind, handover::errors::InvalidName> {
    Kind::new(text)
}

fn rate(text: &str) -> Result<NewRate, InvalidRate> {
    let is_off = text.trim().eq_ignore_ascii_case("off");
    (!is_off).then(|| text.parse()).transpose().map(NewRate)
}

fn node(text: &str) -> Result<NodeId, handover::errors::InvalidName> {
    NodeId::new(text)
}

fn count(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|count| *count > 0).ok_or("give a number of 1 or more")
}

fn json(text: &str) -> Result<serde_json::Value, String> {
    serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| {
        format!("this is not JSON ({error}); a text needs straight double quotes, as in '\"yes\"'")
    })
}

fn positive(text: &str) -> Result<Duration, &'static str> {
    let duration = parse_duration(text)?;
    if duration.is_zero() { Err("give a duration above zero") } else { Ok(duration) }
}
