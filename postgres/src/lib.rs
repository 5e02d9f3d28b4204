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
