//! The outside world of a test.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::probe::{Moment, Probe};
use super::world::{Marks, Source, World};
use crate::error::{Error, Result};
use crate::rules::lease::Fence;

/// The time that a request takes to arrive, and an answer to return.
const LATENCY: Duration = Duration::from_millis(1);

/// Stands in for everything outside a task: a bank, a mail server, a table. Give it to your fakes,
/// and let each call the method that behaves as the real receiver does.
///
/// Each method waits for one virtual millisecond before and after its effect, so a fault can strike
/// on either side. Each returns a retryable error if its [answer is lost](super::Fault::LostAnswer),
/// or if it is [fenced](Effects::fenced) out.
#[derive(Clone)]
pub struct Effects {
    probe: Arc<Probe>,
    fence: Option<(String, Fence)>,
    marks: Marks,
}

impl Effects {
    pub(super) fn new(probe: Arc<Probe>) -> Self {
        Self { probe, fence: None, marks: Marks::default() }
    }

    /// An effect that happens with every call, such as an `INSERT` or a mail without a key.
    pub fn append<W: Display>(&self, what: W) -> impl Future<Output = Result<()>> + Send + use<W> {
        let what = what.to_string();
        self.clone().request(what.clone(), |world, source| ((), world.append(what, source)))
    }

    /// An effect with an idempotency key, which happens only with the key's first call. If a later
    /// call has the same key and another `what`, the trial fails.
    pub fn keyed<K: Display, W: Display>(
        &self,
        key: K,
        what: W,
    ) -> impl Future<Output = Result<()>> + Send + use<K, W> {
        let (key, what) = (key.to_string(), what.to_string());
        self.clone().request(format!("{what}, with the key {key}"), |world, source| {
            ((), world.keyed(key, what, source))
        })
    }

    /// Overwrites the value of a key, as an upsert does. Only the last values are compared.
    pub fn put<K: Display, V: Display>(
        &self,
        key: K,
        value: V,
    ) -> impl Future<Output = Result<()>> + Send + use<K, V> {
        let (key, value) = (key.to_string(), value.to_string());
        self.clone().request(format!("put {key} = {value}"), |world, source| {
            ((), world.put(key, value, source))
        })
    }

    /// Reads the value that [`Effects::put`] has written last.
    pub fn get<K: Display>(
        &self,
        key: K,
    ) -> impl Future<Output = Result<Option<String>>> + Send + use<K> {
        let key = key.to_string();
        self.clone()
            .request(format!("get {key}"), move |world, _| (world.values.get(&key).cloned(), ""))
    }

    /// Returns a receiver that checks a [fencing token](crate::Cx::fence). It refuses each call
    /// whose token is older than one that `resource` has seen.
    #[must_use]
    pub fn fenced(&self, resource: impl Display, fence: Fence) -> Self {
        Self { fence: Some((resource.to_string(), fence)), ..self.clone() }
    }

    /// Returns a receiver whose effects take back an earlier effect, for the fake of an
    /// [undo](crate::flow::Call::undo). Call it again for each further effect that one request undoes.
    ///
    /// Name the effect by its key if the real receiver looks it up. A request that finds nothing
    /// then has no effect. Otherwise name the effect by its text, and the trial fails if the effect
    /// has not happened. It also fails if `append` or `keyed` undo an effect twice. A `put` is
    /// harmless in both cases.
    ///
    /// ```
    /// # use handover::{Result, testing::Effects};
    /// async fn refund(bank: &Effects, key_of_charge: String, key: String) -> Result<()> {
    ///     bank.undoing(key_of_charge).keyed(key, "refund").await
    /// }
    /// ```
    #[must_use]
    pub fn undoing(&self, effect: impl Display) -> Self {
        let mut receiver = self.clone();
        receiver.marks.undoes.push(effect.to_string());
        receiver
    }

    /// Returns a receiver whose effects may stay when a flow undoes its work, such as a mail or a
    /// line in a log. The effects of an undo itself may always stay.
    #[must_use]
    pub fn lasting(&self) -> Self {
        let mut receiver = self.clone();
        receiver.marks.is_lasting = true;
        receiver
    }

    /// `apply` returns the answer, and a remark for the story.
    async fn request<T>(
        self,
        text: String,
        apply: impl FnOnce(&mut World, Source) -> (T, &'static str),
    ) -> Result<T> {
        sleep(LATENCY).await;
        let answer = {
            let mut log = self.probe.lock();
            if let Some((resource, fence)) = self.fence {
                if !fence.accepted_over(log.world.fences.get(&resource)) {
                    log.tell(format!("{text} (refused, the fencing token is stale)"));
                    return Err(Error::retry("the receiver has refused the fencing token"));
                }
                log.world.fences.insert(resource, fence);
            }
            let (task, attempt) = (log.speaker.0.clone(), log.attempt);
            let (answer, remark) =
                apply(&mut log.world, Source { task, attempt, marks: self.marks });
            log.tell(text + remark);
            match log.pass(Moment::Effect) {
                true => {
                    log.tell_fault("the answer is lost".to_owned());
                    Err(Error::retry("the connection was reset before the answer came"))
                }
                false => Ok(answer),
            }
        };
        sleep(LATENCY).await;
        answer
    }
}

impl fmt::Debug for Effects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Effects").field("fence", &self.fence).finish_non_exhaustive()
    }
}
