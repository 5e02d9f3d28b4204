//! One workload, with runs in every stage, goes through each change that an operator plans.
//!
//! A test calls [`Cluster::with_workload`], changes the cluster, and ends with
//! [`Cluster::assert_all_continue`]. `docs/operations/changing.md` has the same procedures.

use self::cluster::{Cluster, Setup};
use super::*;

mod cluster;
mod drains;
mod kinds;
mod last_steps;
mod nodes;
mod restarts;
mod settings;
mod store;
mod traffic;
mod workload;

const SECOND: Duration = Duration::from_secs(1);
