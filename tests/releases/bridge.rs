//! Lets a program compile and behave alike with 0.5.0 and with today's library, across the breaks
//! that the upgrade page lists. A type's own method goes before that of a trait, so each of these
//! is used only with the build that lacks it.

#![allow(dead_code, reason = "each build needs another part")]

use std::process::ExitCode;

use handover::names::{Message, Request};
use handover::{Node, NodeBuilder};

pub trait Building: Sized {
    /// 0.5.0 needs no permission.
    fn in_memory(self) -> Self {
        self
    }

    /// The default of 0.5.0. The tests stop nodes without a successor, and list seeds that have died.
    fn without_waits(self) -> Self;
}

impl Building for NodeBuilder {
    fn without_waits(self) -> Self {
        self.wait_for_cluster(false).wait_for_successor(false)
    }
}

/// `answer` is the first of these today, and the second in 0.5.0.
pub trait Answering {
    fn answer_when_saved<R: Message>(self, answer: R);
    fn answer_unsaved<R: Message>(self, answer: R);
}

impl<M> Answering for Request<M> {
    fn answer_when_saved<R: Message>(self, answer: R) {
        self.answer(answer);
    }

    fn answer_unsaved<R: Message>(self, answer: R) {
        self.answer(answer);
    }
}

/// Lost work gives the report's exit code, whether or not `leave` fails too.
pub async fn leave(node: &Node) -> anyhow::Result<ExitCode> {
    let left = node.leave().await;
    let report = node.drain().await;
    if report.is_clean() {
        left?;
    }
    Ok(report.exit_code())
}
