//! Sends one message to several receivers on a node. It crosses the link once, and its receivers
//! share its memory.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::{Delivery, Router};
use crate::link::SendError;
use crate::messaging::flow_control::{self, MOST, WINDOW};
use crate::messaging::losses::Loss;
use crate::messaging::mailbox::{Body, Refusal};
use crate::messaging::timings::PUBLISH_SILENCE_TIMEOUT;
use crate::messaging::wire_message::{RECEIVERS, WireMessage};
use crate::rules::ids::{Name, SessionId};

impl Router {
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
        if !mailer.knows(to) && self.transport.relay_to(to).is_none() {
            let report = |name| {
                self.report(Loss::Link, name, format_args!("there is no link to {}", to.node));
            };
            names.iter().copied().for_each(report);
            return 0;
        }
        let send = |name: &Name, wire_message: &WireMessage, messages: usize| {
            let Ok((by, wire_message)) =
                self.address((to, self.transport.relay_to(to)), name, wire_message)
            else {
                return 0;
            };
            let losses = &self.transport.context.losses;
            let report =
                |error: &SendError| losses.report(Loss::Link, name.as_str(), messages, error);
            mailer.try_send(&by, wire_message).inspect_err(report).map_or(0, |()| messages)
        };
        let mut placed = Vec::new();
        for &name in names {
            match self.windows.to(to, name).try_place(body.len(), MOST) {
                Ok(number) => placed.push((name.clone(), number)),
                Err(ask) => {
                    ask.inspect(|&sent| {
                        _ = send(name, &WireMessage::Ask { to: name.clone(), sent }, 1);
                    });
                    self.report_no_capacity(to, name);
                }
            }
        }
        self.wire_messages(to, &placed, body)
            .map(|(name, wire_message, count)| send(name, &wire_message, count))
            .sum()
    }

    /// Reports a message that is dropped because too many to `name` are unacknowledged.
    pub(crate) fn report_no_capacity(&self, to: &SessionId, name: &Name) {
        if self.transport.silences.is_silent(to) {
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
        let way = self
            .way()
            .ok()
            .filter(|_| flow_control::is_large(body.len()) && self.reads_broadcasts(to));
        let Some((_, mailer)) = way else { return (0, names) };
        let (mut placed, mut sent) = (Vec::new(), 0);
        names.retain(|&name| {
            let number = self.windows.to(to, name).try_place(body.len(), WINDOW);
            number.map(|number| placed.push((name.clone(), number))).is_err()
        });
        for (name, wire_message, count) in self.wire_messages(to, &placed, body) {
            let mail = pin!(timeout(patience, self.mail(mailer, (to, None), name, &wire_message)));
            match self.unless_silent(to, PUBLISH_SILENCE_TIMEOUT, mail).await {
                Some(Ok(Ok(()))) => sent += count,
                _ => {
                    let cause = "the link to its node is full, or has broken";
                    self.transport.context.losses.report(Loss::Link, name.as_str(), count, cause);
                }
            }
        }
        (sent, names)
    }

    /// Puts the message of a [`WireMessage::Broadcast`] into its mailboxes.
    pub(super) fn take_broadcast(
        self: &Arc<Self>,
        by: &SessionId,
        to: Vec<(Name, u64)>,
        body: &Bytes,
    ) {
        let memory = self.transport.reserve(body).map(Arc::new);
        for (name, number) in to {
            match (self.mailbox(&name), &memory) {
                (Some(mailbox), Some(memory)) => {
                    let put = self.put_numbered(&mailbox, (by, number), body, Arc::clone(memory));
                    if matches!(put, Err(Refusal::Untaken)) {
                        self.report(Loss::Unknown, &name, "its receiver has ended");
                    }
                }
                (Some(mailbox), None) => mailbox.refuse_as_full(None),
                (None, _) => self.forward((by, by), Delivery::cast(name, number, body), None),
            }
        }
    }

    /// Whether a node's record has arrived, and a link leads straight to it.
    fn reads_broadcasts(&self, node: &SessionId) -> bool {
        self.transport.context.has_record(node) && self.transport.relay_to(node).is_none()
    }

    /// The messages for these receivers, each with its first receiver and the number of all.
    fn wire_messages<'a>(
        &self,
        node: &SessionId,
        placed: &'a [(Name, u64)],
        body: &'a Bytes,
    ) -> impl Iterator<Item = (&'a Name, WireMessage, usize)> + use<'a> {
        let per_wire_message = if self.reads_broadcasts(node) { RECEIVERS } else { 1 };
        placed.chunks(per_wire_message).filter_map(|receivers| {
            let wire_message = match receivers {
                [(name, number)] => Delivery::cast(name.clone(), *number, body).wire_message(None),
                _ => WireMessage::Broadcast { to: receivers.to_vec(), body: body.clone() },
            };
            Some((&receivers.first()?.0, wire_message, receivers.len()))
        })
    }
}
