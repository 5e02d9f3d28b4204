//! Postgres as the store of a [handover] cluster. The database decides which node runs each task,
//! keeps the tasks' checkpoints, and queues waiting tasks. `docs/guides/postgres.md` in the
//! repository describes the guarantees, and `docs/operations/postgres.md` how to run the store.
//!
//! ```no_run
//! # async fn example() -> handover::Result<()> {
//! let store = handover_postgres::Postgres::connect("postgres://shop@db/shop").await?;
//! let node = handover::Node::builder("shop").store(store).start().await?;
//! # Ok(()) }
//! ```
//!
//! Inside your own transactions, [`start`] and [`enqueue`] create a task, [`signal`] sends it a
//! value, [`cancel`] ends it, and [`fence`] refuses the writes of its previous owner. [`Call`] does
//! the same with sqlx and other drivers.
//!
//! [`Settings`] covers URLs, TLS and managed services.
//!
//! # Only some kinds in the database
//!
//! `NodeBuilder::store` sets the mode `external`. To keep only some kinds in the database, add
//! `.mode(Mode::Available)`, and return `Some(Mode::External)` from `Task::mode` for those kinds.
//!
//! # Sleeping tasks
//!
//! A task sleeps in the database during a `Step::Wait`, a retry delay or a `retry_after` of 10 s or
//! more. Its state is then `waiting`. When it is due, it starts before new work.
//!
//! These tasks stay in memory although they do not run:
//!
//! - a task that waits for a child, or in `Cx::receive` without `idle_after`
//! - a task that was paused while it ran
//! - a flow that has begun its undos
//!
//! # Busy workers
//!
//! A worker announces up to 16 new jobs of a kind at once, and then 5 jobs a second. If it fetches
//! more, it is busy with the kind, until at most 5 s after the last one. It then runs the jobs that
//! it fetches, and tells its peers only of their ends. It announces such a job after 5 s. It does so
//! at once if the job saves a checkpoint, fails or gets a command, and for `why` and the console.
//!
//! On other nodes, `whereis` and `list` miss the job until then, and `watch` may report its start
//! with its end. If the worker crashes, the job gets the next free slot within about 2 s.
//!
//! This applies under the default placement strategy. Busy workers share a burst evenly. If a kind's
//! jobs turn long in the middle of a backlog, one worker can get about 64 more of them than another.
//!
//! # Commands and owners
//!
//! A pause, resume, cancel or retry is one write to the task's row, and the call returns when that
//! write is durable. It takes effect whether the task is queued, waking, running, moving or asleep.
//! A caller of `output`, or a parent, learns of an end within about a second.
//!
//! During an outage of the database, a command's `Ok` means that the owner and a replica have the
//! command. The row gets it when the database returns, unless a later command has been written
//! there. Until then, a command by filter can skip the task if its node has no link to the owner.
//!
//! A node that has lost a task abandons its step without using up an attempt, and `handover why`
//! reports `stands_by`.
//!
//! # Nodes that share only Postgres
//!
//! `docs/guides/postgres.md` has the setup and the main differences. A cluster can mix linked and
//! unlinked nodes.
//!
//! | you want to | how it works without links |
//! |---|---|
//! | start a task | `enqueue` always works. `run` enqueues the task if an unlinked node accepts its kind, so the task waits its turn. `run` fails with `UnknownKind` while no node does. |
//! | wait for a task | `output`, `cx.wait` and a flow's children read the task's row. |
//! | send a signal | The signal is a row. |
//! | pause, resume, cancel or retry | The command is a write to the row, also by filter. Pauses of kinds and keys, limits and rates are rows too. |
//! | show progress | `progress` and `progress_stream` read the last checkpoint, so they lag by `checkpoint_every`. A finished task keeps its last progress. Of cancelled tasks, only flows do. |
//! | ask `why` | The answer is complete for a task that no node has. If a task is failing or needs you, its node writes the answer to the row within 2 s, and renews the text every minute. Otherwise the answer names the task's node, and says whether that node still polls the database. |
//! | see the overview | `handover status` and `handover tasks` show all nodes, all tasks, and the tasks that need you. The filters `--failing` and `--state parked` select those, also for a command. |
//!
//! These things differ without links:
//!
//! | | with links | without links |
//! |---|---|---|
//! | A drain's report | Tasks count as moved. | Tasks count as `parked`. |
//! | An outage of the database | Running tasks can still move, and take commands. | Tasks stay where they are. Only a task's own node can give it a command. |
//! | Placement | Tasks go to the least loaded node, or to the nodes of `run_on`. | Workers take a burst in growing rounds, 50 ms apart, so each gets a share. A busy worker waits up to 50 ms for less busy ones. Both need notifications, which a pooler can lack. `run_on` chooses only among linked nodes. |
//! | `ask`, `call` | They reach the task. | They fail with `MailError::NoLink`, unless the task is on the caller's node. |
//! | `move_to`, `handover drain`, `cordon`, `can-stop` | They reach any node. | They are refused, and the error names the node. Ask that node directly. |
//! | A poison task | It is quarantined after three to five crashes. | It is quarantined after five. |
//! | `whereis`, `list`, `watch`, `Handle::state`, `state_changes`, the history, the progress in `handover tasks` | They cover the cluster. | They cover only this node. No node counts the crash of another. |
//! | A problem of a node itself | The overview of any node shows it. | Only that node shows it. Other nodes count its idle and held tasks as running. Alert on each node's metrics. |

mod builder;
mod call;
mod connection;
mod controls;
mod counts;
mod deltas;
mod epochs;
mod error;
mod floors;
mod listing;
mod migration;
mod polls;
mod reads;
mod samples;
mod schema;
mod search;
mod sessions;
mod store;
mod transaction;
mod writes;

pub use tokio_postgres;

pub use self::builder::PostgresBuilder;
pub use self::call::Call;
pub use self::connection::Settings;
pub use self::error::Error;
pub use self::schema::{MIGRATIONS, Schema};
pub use self::store::Postgres;
pub use self::transaction::{cancel, enqueue, enqueue_many, fence, signal, start};
