//! The program `handover`, as people and scripts run it: against real nodes behind the real router, and against servers that
//! are something else.
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "program/cluster.rs"]
mod cluster;
#[path = "program/connecting.rs"]
mod connecting;
mod demo;
#[path = "program/directory.rs"]
mod directory;
#[path = "program/offline.rs"]
mod offline;
#[path = "program/queues.rs"]
mod queues;
#[path = "program/running.rs"]
mod running;
#[path = "program/seeing.rs"]
mod seeing;
#[path = "program/steering.rs"]
mod steering;
mod support;
#[path = "program/work.rs"]
mod work;
