//! Sends one message to several receivers on a node. It crosses the link once, and its receivers
//! share its memory.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::{Office, Post};
use crate::link::SendError;
use crate::post::flow::{self, MOST, WINDOW};
use crate::post::letter::{Letter, RECEIVERS};
use crate::post::losses::Loss;
use crate::post::mailbox::{Body, Refusal};
use crate::post::timings::PUBLISH_SILENCE_TIMEOUT;
use crate::rules::ids::{Name, SessionId};

impl Office {
    /// Sends a message without waiting, and returns to how many. Reports the loss for each receiver
    /// that is too far behind.
    pub(crate) fn try_broadcast(&self, to: &SessionId, names: &[&Name], body: &Bytes) -> usize {
        let Ok((me, mailer)) = self.way() else { return 0 };
        if to == me {
            let mailboxes = names.iter().filter_map(|name| self.mailbox(name));
            return mailboxes
                .filter(|it| it.try_put(Body::Encoded(body.clone()), None, None).is_ok())
                .count();
        }
        if !mailer.knows(to) && self.line.relay_to(to).is_none() {
            let report = |name| {
                self.report(Loss::Link, name, format_args!("there is no link to {}", to.node));
            };
            names.iter().copied().for_each(report);
            return 0;
        }
        let send = |name: &Name, letter: &Letter, messages: usize| {
            let Ok((by, letter)) = self.address((to, self.line.relay_to(to)), name, letter) else {
                return 0;
            };
            let losses = &self.line.context.losses;
            let report =
                |error: &SendError| losses.report(Loss::Link, name.as_str(), messages, error);
            mailer.try_send(&by, letter).inspect_err(report).map_or(0, |()| messages)
        };
        let mut placed = Vec::new();
        for &name in names {
            match self.windows.to(to, name).try_place(body.len(), MOST) {
                Ok(number) => placed.push((name.clone(), number)),
                Err(ask) => {
                    ask.inspect(|&sent| _ = send(name, &Letter::Ask { to: name.clone(), sent }, 1));
                    self.report_no_capacity(to, name);
                }
            }
        }
        self.letters(to, &placed, body)
            .map(|(name, letter, count)| send(name, &letter, count))
            .sum()
    }

    /// Reports a message that is dropped because too many to `name` are unacknowledged.
    pub(crate) fn report_no_capacity(&self, to: &SessionId, name: &Name) {
        if self.line.silences.is_silent(to) {
            self.report(Loss::Link, name, format_args!("its node {} does not answer", to.node));
        } else {
            self.report(Loss::Full, name, "its receiver lags: too many messages wait for it");
        }
    }

    /// Sends a large message to the receivers on another node that need no wait. Returns to how many,
    /// and the other receivers. It waits for the link for at most `patience`. Cancel-safe.
    pub(crate) async fn broadcast_large<'a>(
        &self,
        (to, mut names): (&SessionId, Vec<&'a Name>),
        body: &Bytes,
        patience: Duration,
    ) -> (usize, Vec<&'a Name>) {
        let way =
            self.way().ok().filter(|_| flow::is_large(body.len()) && self.reads_broadcasts(to));
        let Some((_, mailer)) = way else { return (0, names) };
        let (mut placed, mut sent) = (Vec::new(), 0);
        names.retain(|&name| {
            let number = self.windows.to(to, name).try_place(body.len(), WINDOW);
            number.map(|number| placed.push((name.clone(), number))).is_err()
        });
        for (name, letter, count) in self.letters(to, &placed, body) {
            let mail = pin!(timeout(patience, self.mail(mailer, (to, None), name, &letter)));
            match self.unless_silent(to, PUBLISH_SILENCE_TIMEOUT, mail).await {
                Some(Ok(Ok(()))) => sent += count,
                _ => {
                    let cause = "the link to its node is full, or has broken";
                    self.line.context.losses.report(Loss::Link, name.as_str(), count, cause);
                }
            }
        }
        (sent, names)
    }

    /// Puts the message of a [`Letter::Broadcast`] into its mailboxes.
    pub(super) fn take_broadcast(
        self: &Arc<Self>,
        by: &SessionId,
        to: Vec<(Name, u64)>,
        body: &Bytes,
    ) {
        let memory = self.line.reserve(body).map(Arc::new);
        for (name, number) in to {
            match (self.mailbox(&name), &memory) {
                (Some(mailbox), Some(memory)) => {
                    let put = self.put_numbered(&mailbox, (by, number), body, Arc::clone(memory));
                    if matches!(put, Err(Refusal::Untaken)) {
                        self.report(Loss::Unknown, &name, "its receiver has ended");
                    }
                }
                (Some(mailbox), None) => mailbox.refuse_as_full(None),
                (None, _) => self.forward((by, by), Post::cast(name, number, body), None),
            }
        }
    }

    /// Whether a node's record has arrived, and a link leads straight to it.
    fn reads_broadcasts(&self, node: &SessionId) -> bool {
        self.line.context.has_record(node) && self.line.relay_to(node).is_none()
    }

    /// The letters for these receivers, each with its first receiver and the number of all.
    fn letters<'a>(
        &self,
        node: &SessionId,
        placed: &'a [(Name, u64)],
        body: &'a Bytes,
    ) -> impl Iterator<Item = (&'a Name, Letter, usize)> + use<'a> {
        let per_letter = if self.reads_broadcasts(node) { RECEIVERS } else { 1 };
        placed.chunks(per_letter).filter_map(|receivers| {
            let letter = match receivers {
                [(name, number)] => Post::cast(name.clone(), *number, body).letter(None),
                _ => Letter::Broadcast { to: receivers.to_vec(), body: body.clone() },
            };
            Some((&receivers.first()?.0, letter, receivers.len()))
        })
    }
}
