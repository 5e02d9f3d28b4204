//! Postgres as the store of a [handover] cluster: the database decides who runs a task, keeps its state, and queues what
//! waits. `docs/guides/postgres.md` in the repository says what is promised, and how to operate it.
//!
//! ```no_run
//! # async fn example() -> handover::Result<()> {
//! let store = handover_postgres::Postgres::connect("postgres://shop@db/shop").await?;
//! let node = handover::Node::builder("shop").store(store).start().await?;
//! # Ok(()) }
//! ```
//!
//! Inside your own transactions, [`start`] and [`enqueue`] begin a task, and [`fence`] guards a task's writes.

mod connection;
mod error;
mod polls;
mod schema;
mod store;
mod transaction;
mod writes;

pub use tokio_postgres;

pub use self::error::Error;
pub use self::schema::MIGRATIONS;
pub use self::store::Postgres;
pub use self::transaction::{enqueue, fence, start};
