//! The program `handover`, as people and scripts run it: against real nodes behind the real router, and against servers that
//! are something else.

mod cluster;
mod connecting;
mod directory;
mod names;
mod offline;
mod queues;
mod running;
mod seeing;
mod steering;
mod work;
