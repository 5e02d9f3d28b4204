//! The command line, and its help.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, Subcommand, ValueHint};
use handover::{Kind, Mode, Name, NodeId, OnLostState};

use crate::text::parse_duration;

const AFTER: &str = "\
Examples:
  handover status                    Is anything wrong?
  handover why import/8812           Why does this task stand still?
  handover tasks import/ --failing   Which imports fail?
  handover can-stop shop-3           May this node be stopped now?
  handover twice --since 1d          Was anything run twice?
  handover help COMMAND              All options of a command, with examples

Environment:
  HANDOVER_URL     As --url: the router's address, with its mount path if it has
                   one. Several, with commas between them, are tried in turn; an
                   order that may have arrived at one is never sent to another
  HANDOVER_TOKEN   The router's read token, or its change token for orders
  NO_COLOR         No colours, also on a terminal
  COLUMNS          The width to wrap at
  HTTPS_PROXY, HTTP_PROXY, ALL_PROXY, NO_PROXY   Never used for loopback

Exit codes:
  0   Done, or yes
  1   The order was refused, or another error
  2   The command line or the environment is wrong
  3   A person should look: --check has found something, a drain has left
      tasks behind, or a data directory is damaged
  4   No such task or node
  5   The outcome is not known: the order may have been carried out
  69  No handover admin answers
  75  Not now: the node should not be stopped
  77  The token is missing, wrong, or may only read
  78  A node would refuse this configuration
With several names, the code is that of the first one that fails.";

/// See and steer a handover cluster. Any node answers for all.
#[derive(Debug, Parser)]
#[command(name = "handover", version, after_help = AFTER, arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options of every command")]
pub(crate) struct Common {
    /// The router's address [default: 127.0.0.1:7070]
    #[arg(long, global = true, value_hint = ValueHint::Url)]
    pub(crate) url: Option<String>,
    /// The file with the token [default: HANDOVER_TOKEN]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The wait for an answer [default: 10s; orders 40s]
    #[arg(long, global = true, value_name = "DURATION", value_parser = positive)]
    pub(crate) timeout: Option<Duration>,
    /// Print JSON, one value a line; errors too
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show whether anything is wrong, and then the nodes
    #[command(after_help = "Examples:
  handover status --watch
  handover status --check >/dev/null || page-somebody")]
    Status {
        /// Exit with 3 if anything needs a person
        #[arg(long, conflicts_with = "watch")]
        check: bool,
        #[command(flatten)]
        watch: Watch,
    },
    /// Say in one sentence why a task stands still, and the next step
    #[command(after_help = "Example:\n  handover why import/8812")]
    Why {
        /// The task
        #[arg(value_parser = name)]
        name: Name,
    },
    /// Show all that is known of a task, with its history
    #[command(after_help = "Example:\n  handover show import/8812")]
    Show {
        /// The task
        #[arg(value_parser = name)]
        name: Name,
    },
    /// List tasks
    #[command(after_help = "\
A state with a ? is the last that was heard: the task's node has not answered.

Examples:
  handover tasks import/ --failing
  handover tasks --node shop-3 --sort started --reverse --limit 10
  handover tasks --state paused --all --json | jq -r '.tasks[].name'")]
    Tasks(Tasks),
    /// Ask whether a node may be stopped now: exit 0 for yes, else 75
    #[command(after_help = "\
The cluster remembers a yes for a minute, and tells no other node yes meanwhile.
That needs the change token; --peek does not.

Examples:
  handover can-stop shop-3 --peek -v
  handover can-stop shop-3 --wait 5m && systemctl restart shop")]
    CanStop(CanStop),
    /// Have a node hand its tasks over, as on SIGTERM
    #[command(after_help = "\
The node's process normally exits afterwards. The command asks can-stop first,
and exits with 75 unless the answer is yes. With --watch it exits with 0 after a
clean drain, 3 if tasks were parked or left behind or the node died, and 5 if the
end could not be seen: name another node in --url too, for this one stops answering.

Example:
  handover drain shop-3 --watch --url shop-3:7070,shop-4:7070")]
    Drain(Drain),
    /// Have a node take no more tasks until it restarts; it keeps those it has
    #[command(after_help = "Example:\n  handover cordon shop-3")]
    Cordon {
        /// The node
        #[arg(value_parser = node)]
        node: NodeId,
    },
    /// Have a cordoned node take tasks again
    #[command(after_help = "Example:\n  handover uncordon shop-3")]
    Uncordon {
        /// The node
        #[arg(value_parser = node)]
        node: NodeId,
    },
    /// Say whether any task ran on two nodes at once
    #[command(after_help = "Example:\n  handover twice --since 1d --check")]
    Twice {
        /// How far back, such as 90s, 1h or 2d
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = positive)]
        since: Duration,
        /// Exit with 3 if a task ran twice
        #[arg(long)]
        check: bool,
    },
    /// List moves, crashes, drains, conflicts and orders
    #[command(after_help = "Moves are summed up for each node, unless --task names a task.

Examples:
  handover history --since 2d --node shop-3
  handover history --task import/8812")]
    History(History),
    /// Print events as they happen, until interrupted
    #[command(after_help = "\
When its node stops, the command connects again, to the next --url if there is
one. It gives up after a minute without any, or after --timeout.

Example:
  handover events --json | jq 'select(.event == \"happening\")'")]
    Events,
    /// Stop tasks after their present step, and keep their state
    #[command(after_help = "Example:\n  handover pause import/8812 import/8813")]
    Pause(Names),
    /// Let paused, parked or quarantined tasks go on
    #[command(after_help = "\
A task that is parked because its state is lost goes on without that state:
read `handover why` first.

Examples:
  handover resume import/8812
  handover resume --all-parked")]
    Resume {
        /// The tasks
        #[arg(value_name = "NAME", value_parser = name, required_unless_present = "all_parked")]
        names: Vec<Name>,
        /// Resume every parked and every quarantined task
        #[arg(long, conflicts_with = "names")]
        all_parked: bool,
    },
    /// End tasks for good
    #[command(after_help = "Example:\n  handover cancel import/8812")]
    Cancel(Names),
    /// Try failed tasks again, from their last state
    #[command(after_help = "Example:\n  handover retry import/8812")]
    Retry(Names),
    /// Hand tasks over to another node
    #[command(after_help = "Example:\n  handover move render/77 render/78 --to shop-1")]
    Move {
        #[command(flatten)]
        names: Names,
        /// The node that is to run them
        #[arg(long, value_name = "NODE", value_parser = node)]
        to: NodeId,
    },
    /// Say what a configuration promises, or why it is refused
    #[command(after_help = "\
With any setting, or without --url and HANDOVER_URL, no node is asked; settings
that are left out have the library's defaults. Otherwise the node that answers
explains its own configuration.

Examples:
  handover explain --mode quorum --voters a,b,c --data-dir /var/lib/shop
  handover explain --silence-floor 4s --drain-budget 8s
  handover explain --url shop-0:7070")]
    Explain(Settings),
    /// Read the data directory of a stopped node; changes nothing
    #[command(after_help = "\
The command needs no cluster, and no right to write. It exits with 3 if it finds
damage.

Example:
  handover dir /var/lib/shop")]
    Dir {
        /// The node's data directory
        #[arg(value_hint = ValueHint::DirPath)]
        path: PathBuf,
    },
    /// Print a new random secret, for a cluster key or a token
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
    /// Show it again and again, until interrupted
    #[arg(short, long)]
    pub(crate) watch: bool,
    /// The time between two looks of --watch
    #[arg(long, default_value = "2s", value_name = "DURATION", value_parser = positive, requires = "watch")]
    pub(crate) interval: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Names {
    /// The tasks; the command goes on after one that fails
    #[arg(value_name = "NAME", value_parser = name, required = true)]
    pub(crate) names: Vec<Name>,
}

const STATES: [&str; 13] = [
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
];

#[derive(Debug, clap::Args)]
pub(crate) struct Tasks {
    /// The beginning of their names
    pub(crate) prefix: Option<String>,
    /// Only tasks that need a person, or whose last attempt failed
    #[arg(long)]
    pub(crate) failing: bool,
    /// Only tasks of this kind
    #[arg(long, value_parser = |text: &str| Kind::new(text))]
    pub(crate) kind: Option<Kind>,
    /// Only tasks in this state
    #[arg(long, value_parser = STATES)]
    pub(crate) state: Option<String>,
    /// Only tasks that this node holds
    #[arg(long, value_parser = node)]
    pub(crate) node: Option<NodeId>,
    /// The order
    #[arg(long, default_value = "name", value_name = "BY", value_parser = ["name", "kind", "state", "node", "started"])]
    pub(crate) sort: String,
    /// Reverse the order
    #[arg(short, long)]
    pub(crate) reverse: bool,
    /// List so many
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = count)]
    pub(crate) limit: usize,
    /// Skip so many
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) offset: usize,
    /// List them all
    #[arg(short, long, conflicts_with = "limit")]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) watch: Watch,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CanStop {
    /// The node
    #[arg(value_parser = node)]
    pub(crate) node: NodeId,
    /// Only look: reserve nothing
    #[arg(long)]
    pub(crate) peek: bool,
    /// Ask again until the answer is yes, for so long at most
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
    /// Drain it whatever can-stop would say
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct History {
    /// How far back, such as 90s, 1h or 2d
    #[arg(long, default_value = "2d", value_name = "DURATION", value_parser = positive)]
    pub(crate) since: Duration,
    /// Only the entries about this task
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub(crate) task: Option<Name>,
    /// Only the entries of this node, or about it
    #[arg(long, value_parser = node)]
    pub(crate) node: Option<NodeId>,
    /// List so many, the newest; 10000 at most
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) limit: u16,
}

/// Each setting has the name of its method of `NodeBuilder`, or of its field of `Timing`.
#[derive(Debug, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Settings, named as in NodeBuilder and Timing")]
pub(crate) struct Settings {
    /// The answer to a cut network
    #[arg(long, value_parser = modes())]
    pub(crate) mode: Option<Mode>,
    /// The nodes that decide in quorum, with commas between them
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    pub(crate) voters: Vec<String>,
    /// How many other nodes keep each checkpoint
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=64))]
    pub(crate) replicas: Option<u8>,
    /// The node has a data directory; it is not touched
    #[arg(long, value_name = "PATH")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Whether a refused connection proves a death
    #[arg(long, value_name = "BOOL")]
    pub(crate) known_dead: Option<bool>,
    /// The fate of a task whose copies are all gone
    #[arg(long, value_name = "CHOICE", value_parser = choices())]
    pub(crate) on_lost_state: Option<OnLostState>,
    /// How long a drain waits for steps
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) drain_budget: Option<Duration>,
    /// How long a node that drains still accepts requests
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) accept_delay: Option<Duration>,
    /// The time between two checkpoints
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) checkpoint_every: Option<Duration>,
    /// The time between two rounds of gossip
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) gossip_interval: Option<Duration>,
    /// The silence after which a node's tasks are taken over
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) silence_floor: Option<Duration>,
    /// The time between one taker and the next
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) takeover_delay: Option<Duration>,
    /// How long a task may take to stop before its step is dropped
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) stop_grace: Option<Duration>,
    /// How long an unheard node goes on in lonely and quorum
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) fence_after: Option<Duration>,
    /// How long a node that hears nobody waits before a takeover
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) alone_after: Option<Duration>,
    /// How long a dead node is remembered
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) dead_node_grace: Option<Duration>,
    /// How long a task's output stays readable
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) retention: Option<Duration>,
    /// How long a task's end is remembered after that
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

fn name(text: &str) -> Result<Name, handover::InvalidName> {
    Name::new(text)
}

fn node(text: &str) -> Result<NodeId, handover::InvalidName> {
    NodeId::new(text)
}

fn count(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|count| *count > 0).ok_or("give a number from 1 on")
}

fn positive(text: &str) -> Result<Duration, &'static str> {
    let duration = parse_duration(text)?;
    if duration.is_zero() { Err("give a duration above zero") } else { Ok(duration) }
}
