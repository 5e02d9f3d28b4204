//! The code of the manual that no example has. `tests/blocks.rs` copies it into the pages.

#![cfg(test)]
#![allow(dead_code, reason = "most of this code is only compiled")]

mod fencing;
mod names;
mod operating;
mod postgres;
mod queues;
mod singletons;
mod tasks;
