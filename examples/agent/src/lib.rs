//! A conversation with a language model that streams to a browser through deploys and crashes.
//!
//! Begin with [`conversation`], which is the task.

pub mod cluster;
pub mod conversation;
mod front;
pub mod model;
pub mod node;
pub mod sse;
pub mod stand_in;
pub mod transcript;
mod web;
