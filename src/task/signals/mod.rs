//! Durable signals, as a task's code sees them (Rule 33).

pub(crate) mod importing;
mod reader;
mod unread;

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::time::sleep;

pub(crate) use self::importing::inboxes;
pub(crate) use self::reader::{Inboxes, Reader, SignalFacts};
pub(crate) use self::unread::{is_full, report_unread};
use super::{Cx, Wait};
use crate::codec;
use crate::codec::json::{self, Likeness};
use crate::error::{Classify, Error, Result};
use crate::rules::ids::{InvalidName, Name};
use crate::rules::inbox::{MAX_SIGNAL_BYTES, StoredSignal};

/// The name and the value type of a durable signal. Declare it as a constant that the sender and
/// the task share.
///
/// Send a signal with [`Handle::signal`](crate::Handle::signal). Read it with
/// [`FlowCx::signal`](crate::flow::FlowCx::signal), [`Cx::try_signal`] or [`Cx::signal`].
///
/// ```
/// use handover::tasks::Signal;
///
/// const APPROVED: Signal<bool> = Signal::new("approved");
/// assert_eq!(APPROVED.of(7).name(), "approved/7");
/// ```
///
/// # Guarantees
/// A signal waits in its run's inbox, also while the task is queued, busy, paused, moving or
/// failed. It enters the task's state once. Signals of one name are read in the order of their
/// arrival. Only signals from [`or_follow_up`](crate::tasks::Sending::or_follow_up) reach the
/// name's next run.
///
/// | | with Postgres | without a store |
/// |---|---|---|
/// | A signal is safe when | its transaction has committed | a second node has it, if the cluster has one |
/// | While all nodes are down | signals are accepted and kept | no signal can be sent, and only data directories keep earlier signals |
/// | During a partition | nothing changes for nodes that reach the database | the side with a [majority](crate::NodeBuilder::require_majority) accepts signals, once it has taken the inbox over |
/// | Cost | a row for each signal | the task `handover.inbox/RUN` from the run's first signal to its end, and another for `or_follow_up`; they take no slot, but count against `max_names` |
///
/// When a partition without a store heals, the inboxes are merged. The last 32 signals that only
/// the discarded copy has read are delivered again.
///
/// A database failover without synchronous replication can lose the newest signals. A kind that
/// leaves [`Mode::External`](crate::Mode::External) leaves its unread signals behind.
///
/// # Unread signals
/// If a run ends with unread signals, a node logs a warning and counts them in
/// `handover_unread_signals_total`. `handover why` and `TaskInfo::unread_signals` show their number
/// until the run is replaced.
///
/// Signals that a task never reads fill its inbox, and `handover why` reports `inbox_full`. A full
/// inbox still takes one signal of each of 64 further names, so the awaited signal gets through.
pub struct Signal<T> {
    name: Cow<'static, str>,
    value: PhantomData<fn(T) -> T>,
}

/// Why a signal cannot be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidSignal {
    /// The name is empty, has a control character, or exceeds 255 bytes.
    #[error("the signal's name is not allowed: {0}")]
    Name(#[from] InvalidName),
    /// The key is empty. All signals whose key is missing in that way would count as one.
    #[error("the signal's key is empty: pass the id of the event, or no key")]
    EmptyKey,
    /// The value cannot be encoded, or exceeds 48 KiB.
    #[error("the signal's value is not allowed: {0}")]
    Value(String),
}

impl<T> Signal<T> {
    /// Declares a signal. The name may have up to 255 bytes, and no control characters.
    pub const fn new(name: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), value: PhantomData }
    }

    /// Like [`Signal::new`], for a name that is known only at run time.
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: Cow::Owned(name.into()), value: PhantomData }
    }

    /// Returns the signal `NAME/instance`, so that an answer cannot be taken for the answer to
    /// another question.
    #[must_use]
    pub fn of(&self, instance: impl fmt::Display) -> Self {
        Self::named(format!("{}/{instance}", self.name))
    }

    /// Returns the signal's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Converts the value, so that signals of different types can be combined with
    /// [`FirstOf::or`].
    pub fn map<U>(self, convert: impl Fn(T) -> U + Send + Sync + 'static) -> FirstOf<U>
    where
        T: DeserializeOwned,
    {
        FirstOf(vec![(
            self.name,
            Arc::new(move |bytes| codec::decode_or_json(bytes).map(&convert)),
        )])
    }

    /// Encodes a signal as the library does, for a [store](crate::store).
    ///
    /// # Errors
    /// See [`InvalidSignal`].
    pub fn encode(&self, value: &T, key: Option<&str>) -> Result<StoredSignal, InvalidSignal>
    where
        T: Serialize,
    {
        // The sender need not be able to decode a `T`, so it cannot try which form is read.
        self.encode_as(value, key, Likeness::Textual)
    }

    /// Sends the value as JSON, if that form differs at least as much as `json_from`.
    pub(crate) fn encode_as(
        &self,
        value: &T,
        key: Option<&str>,
        json_from: Likeness,
    ) -> Result<StoredSignal, InvalidSignal>
    where
        T: Serialize,
    {
        let compact = codec::encode(value, MAX_SIGNAL_BYTES);
        let compact = compact.map_err(|error| InvalidSignal::Value(error.to_string()))?;
        let value = match json::instead_of(&compact, serde_json::to_value(value), MAX_SIGNAL_BYTES)
        {
            Some((json, likeness)) if likeness >= json_from => json::marked(&json),
            _ => compact,
        };
        let mut signal = StoredSignal::new(rand::random(), Name::new(self.name())?, value);
        signal.trace = crate::trace::current();
        match key {
            Some(key) => with_key(signal, key),
            None => Ok(signal),
        }
    }
}

/// Derives a signal's id from a key. This is a stored format, which `handover.signal` repeats in SQL.
pub(crate) fn with_key(mut signal: StoredSignal, key: &str) -> Result<StoredSignal, InvalidSignal> {
    if key.is_empty() {
        return Err(InvalidSignal::EmptyKey);
    }
    let hash = Sha256::digest(format!("{}\n{key}", signal.name.as_str()));
    signal.id = i64::from_be_bytes(std::array::from_fn(|at| hash[at]));
    Ok(signal)
}

impl<T> Clone for Signal<T> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), value: PhantomData }
    }
}

impl<T> fmt::Debug for Signal<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Signal").field(&self.name).finish()
    }
}

type Decoder<T> = Arc<dyn Fn(&[u8]) -> Result<T, String> + Send + Sync>;

/// Up to 64 signals, of which a task reads the one that arrived first. The others stay unread.
///
/// ```
/// use handover::tasks::Signal;
///
/// const PAID: Signal<u64> = Signal::new("paid");
/// const DECLINED: Signal<String> = Signal::new("declined");
/// let payment = PAID.map(Ok).or(DECLINED.map(Err));
/// ```
pub struct FirstOf<T>(Vec<(Cow<'static, str>, Decoder<T>)>);

impl<T> FirstOf<T> {
    /// Adds further signals.
    #[must_use]
    pub fn or(mut self, others: impl Into<Self>) -> Self {
        self.0.extend(others.into().0);
        self
    }

    /// Returns `None` for a signal of another name.
    pub(crate) fn decode(&self, signal: &StoredSignal) -> Option<Result<T, String>> {
        let (_, decode) = self.0.iter().find(|(name, _)| name == signal.name.as_str())?;
        Some(decode(&signal.value))
    }

    pub(crate) fn names(&self) -> Result<Vec<Name>> {
        self.0
            .iter()
            .map(|(name, _)| Name::new(name).map_err(InvalidSignal::Name).fatal())
            .collect()
    }
}

impl<T: DeserializeOwned> From<Signal<T>> for FirstOf<T> {
    fn from(signal: Signal<T>) -> Self {
        signal.map(|value| value)
    }
}

impl<T> fmt::Debug for FirstOf<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(name, _)| name)).finish()
    }
}

/// # Signals
///
/// A flow uses [`FlowCx::signal`](crate::flow::FlowCx::signal) instead.
impl Cx {
    /// Reads the oldest unread signal of this name, or of [several](FirstOf), if there is one.
    ///
    /// If there is none, return [`Step::Wait`](crate::Step::Wait) with the time until your
    /// deadline. The signal then ends that wait. This is the cheapest way to wait for long,
    /// because with a store the task leaves the nodes' memory.
    ///
    /// A signal is consumed with the checkpoint of the step that read it, and that checkpoint is
    /// committed at once. If the step fails or is dropped, the next attempt reads the signal again.
    /// A signal whose value does not fit `T` stays unread, and `handover why` reports it.
    ///
    /// The first call on a node waits until the inbox has answered. Cancel-safe.
    ///
    /// # Errors
    /// Returns a fatal error for an invalid name, or if the step has looked for over 64 names in
    /// vain. If the task must move while it waits, the error is the same as that of [`Cx::wait`].
    ///
    /// ```
    /// # use handover::{Cx, Result, Step, tasks::Signal};
    /// # use std::time::{Duration, SystemTime};
    /// const APPROVED: Signal<bool> = Signal::new("approved");
    ///
    /// async fn step(cx: &mut Cx, deadline: &mut Option<SystemTime>) -> Result<Step<bool>> {
    ///     let deadline = *deadline.get_or_insert(cx.now() + Duration::from_secs(3600));
    ///     Ok(match cx.try_signal(APPROVED).await? {
    ///         Some(answer) => Step::Done(answer),
    ///         None if cx.now() < deadline => Step::Wait(deadline.duration_since(cx.now())?),
    ///         None => Step::Done(false),
    ///     })
    /// }
    /// ```
    pub async fn try_signal<T>(&self, signal: impl Into<FirstOf<T>>) -> Result<Option<T>> {
        Ok(self.poll_signal(&signal.into(), false).await?.map(|(_, value)| value))
    }

    /// Like [`Cx::try_signal`], but waits inside the step. Returns `None` if the inbox has no such
    /// signal at the `deadline`. Keep the deadline in the state, or each move would extend it.
    ///
    /// The task holds no slot while it waits, as in [`Cx::receive`], but stays in memory.
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same as for [`Cx::try_signal`].
    pub async fn signal<T>(
        &self,
        signal: impl Into<FirstOf<T>>,
        deadline: SystemTime,
    ) -> Result<Option<T>> {
        let (signals, reader) = (signal.into(), self.shared().signals());
        let names = signals.names()?;
        loop {
            // A pause holds a protected step only while that waits for input.
            let is_held = self.shared().paused_by().is_some() && self.is_protected();
            let held = is_held.then(|| self.waiting(Wait::Signals(names.clone())));
            self.until_resumed().await?;
            drop(held);
            let left = deadline.duration_since(self.now()).unwrap_or_default();
            let read = self.read_signal(&signals, &names, left.is_zero()).await?;
            if read.is_some() || left.is_zero() {
                return Ok(read.map(|(_, value)| value));
            }
            drop(read);
            let _waiting = self.waiting(Wait::Signals(names.clone()));
            tokio::select! {
                biased;
                () = self.shared().yields() => return Err(Error::moved()),
                () = reader.arrived(&names) => {}
                () = sleep(left) => {}
            }
        }
    }

    /// Reads a signal, or else lets the signal end the wait after this step.
    pub(crate) async fn poll_signal<T>(
        &self,
        signals: &FirstOf<T>,
        is_last_chance: bool,
    ) -> Result<Option<(StoredSignal, T)>> {
        let names = signals.names()?;
        let read = self.read_signal(signals, &names, is_last_chance).await?;
        if read.is_none() && !is_last_chance {
            self.shared().signals().await_after_step(names)?;
        }
        Ok(read)
    }

    /// At the last chance, only a fresh answer of the inbox proves that no signal has come.
    async fn read_signal<T>(
        &self,
        signals: &FirstOf<T>,
        names: &[Name],
        is_last_chance: bool,
    ) -> Result<Option<(StoredSignal, T)>> {
        let reader = self.shared().signals();
        let read = || {
            let (mut signal, value) = reader.read(signals)?;
            crate::trace::read_signal(
                self.name(),
                signal.name.as_str(),
                signal.trace.take().as_ref(),
            );
            Some((signal, value))
        };
        if let Some(read) = read() {
            return Ok(Some(read));
        }
        if is_last_chance {
            reader.invalidate();
        }
        if !reader.is_loaded() {
            let _waiting = self.waiting(Wait::Signals(names.to_vec()));
            // An answer usually takes a millisecond, so a drain need not repeat the step for it.
            let must_leave = async {
                sleep(super::yielding::YIELD_DELAY).await;
                self.leaving().await;
            };
            tokio::select! {
                biased;
                () = reader.loaded() => {}
                () = must_leave => return Err(Error::moved()),
            }
        }
        Ok(read())
    }
}
