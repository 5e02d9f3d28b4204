//! Situations of the person on call. Each test brings one about with real processes, and holds `handover why` or
//! `handover status` to the true cause and the next step. Most then take that step.
//!
//! `-- --nocapture` shows what the program has said.

mod desk;

mod capacity;
mod flows;
mod network;
mod processes;
mod releases;
mod settings;
mod steps;
