//! Waiting for a change of one name. A reader of all changes would wake for every other task, too.

use std::collections::HashMap;

use tokio::sync::watch;

use crate::mutex::Mutex;
use crate::rules::ids::Name;

type Senders = HashMap<Name, watch::Sender<()>>;

/// One channel for each name that has a waiter. None once the node has closed.
#[derive(Debug)]
pub(crate) struct Waiters(Mutex<Option<Senders>>);

/// The changes of one name since this value was created.
pub(crate) struct Changes<'a> {
    waiters: &'a Waiters,
    name: Name,
    receiver: watch::Receiver<()>,
}

impl Waiters {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Some(Senders::new())))
    }

    pub(crate) fn subscribe(&self, name: &Name) -> Changes<'_> {
        let receiver = match &mut *self.0.lock() {
            Some(senders) => senders.entry(name.clone()).or_default().subscribe(),
            None => watch::channel(()).1,
        };
        Changes { waiters: self, name: name.clone(), receiver }
    }

    pub(crate) fn notify(&self, name: &Name) {
        if let Some(sender) = self.0.lock().as_ref().and_then(|senders| senders.get(name)) {
            sender.send_replace(());
        }
    }

    pub(crate) fn notify_all(&self) {
        self.0.lock().iter().flat_map(Senders::values).for_each(|sender| sender.send_replace(()));
    }

    pub(crate) fn close(&self) {
        self.0.lock().take();
    }
}

impl Changes<'_> {
    /// Waits for the next change. Cancel-safe.
    ///
    /// # Errors
    /// The node has closed.
    pub(crate) async fn next(&mut self) -> Result<(), watch::error::RecvError> {
        self.receiver.changed().await
    }
}

impl Drop for Changes<'_> {
    fn drop(&mut self) {
        let mut senders = self.waiters.0.lock();
        // Dropped under the lock, or two last waiters could each count the other.
        drop(std::mem::replace(&mut self.receiver, watch::channel(()).1));
        if let Some(senders) = &mut *senders
            && senders.get(&self.name).is_some_and(watch::Sender::is_closed)
        {
            senders.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_waiter_wakes_for_its_own_name_and_leaves_nothing_behind() {
        let (waiters, [a, b]) = (Waiters::new(), ["a", "b"].map(|it| Name::new(it).unwrap()));
        let (first, mut second) = (waiters.subscribe(&a), waiters.subscribe(&a));
        drop(first);
        waiters.notify(&b);
        assert!(second.next().now_or_never().is_none());
        waiters.notify(&a);
        assert!(second.next().now_or_never().unwrap().is_ok());
        drop(second);
        assert!(waiters.0.lock().as_ref().unwrap().is_empty());
    }
}
