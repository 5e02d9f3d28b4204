//! Finds a message or an alarm that crashes its process, and fails it at the second crash (Rule 50).
//!
//! A *suspect* was under way when a node was lost. The actor saves its key before it runs it again, so the
//! next owner knows that key if the process crashes again. The suspects of a node take turns, because a
//! crash would also blame the others that run then.

use std::time::Duration;

use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::stored::ActorMeta;
use crate::mutex::Mutex;
use crate::task::Cx;

pub(super) const CRASHED: &str =
    "it was running in two crashes, so it may be their cause, and is not repeated";

/// An actor waits for its first turn for at least this long, and at most three times as long.
const TURN_TIMEOUT: Duration = Duration::from_millis(500);
/// The most keys in `ActorMeta::crashers`. The caller of such a key may never come back.
const MAX_CRASHERS: usize = 16;

#[derive(Default)]
pub(super) struct Suspects(Mutex<State>);

#[derive(Default)]
struct State {
    /// The kept state names the suspect that runs next.
    is_announced: bool,
    turn: Option<OwnedMutexGuard<()>>,
    /// A hot actor has hundreds of suspects, and waits only for the first turn.
    has_waited: bool,
}

/// The suspect's turn. It ends when the handler has failed, or with [`SuspectTurn::end_after_save`].
pub(super) struct SuspectTurn(Option<OwnedMutexGuard<()>>);

impl ActorMeta {
    /// Call it in a loop's first step. A suspect that was running in a drain is innocent.
    pub(super) fn blame_suspect(&mut self, follows_crash: bool) {
        self.crashers.extend(self.suspect.take().filter(|_| follows_crash));
        self.crashers.drain(..self.crashers.len().saturating_sub(MAX_CRASHERS));
    }

    pub(super) fn has_crashed(&self, key: u128) -> bool {
        self.crashers.contains(&(key as u64))
    }

    /// Returns whether the key has crashed two processes. Only an operator or a user repeats it after that.
    pub(super) fn take_crasher(&mut self, key: u128) -> bool {
        self.crashers.extract_if(.., |it| *it == key as u64).count() > 0
    }
}

impl Suspects {
    /// Names the suspect in the state. The step must end then, and the next one begins once that is saved.
    pub(super) async fn announce(&self, cx: &mut Cx, meta: &mut ActorMeta, key: u128) {
        let has_waited = std::mem::replace(&mut self.0.lock().has_waited, true);
        // The actors that get no turn must not all begin at once. One caller's keys are consecutive.
        let jitter = xxh3_64(&key.to_le_bytes()) as u8;
        let patience = if has_waited {
            Duration::ZERO
        } else {
            TURN_TIMEOUT + TURN_TIMEOUT * u32::from(jitter) / 128
        };
        let turns = cx.shared().inbox.suspects_turn();
        let turn = match patience.is_zero() {
            true => turns.try_lock_owned().ok(),
            false => timeout(patience, turns.lock_owned()).await.ok(),
        };
        let mut state = self.0.lock();
        (state.is_announced, state.turn, meta.suspect) = (true, turn, Some(key as u64));
        cx.checkpoint_now();
    }

    /// The turn of the suspect that the last step has announced.
    pub(super) fn take_turn(&self) -> Option<SuspectTurn> {
        let mut state = self.0.lock();
        std::mem::take(&mut state.is_announced).then(|| SuspectTurn(state.turn.take()))
    }
}

impl SuspectTurn {
    pub(super) fn end_after_save(self, cx: &Cx) {
        cx.shared().inbox.serving_state().after_save(move || drop(self.0));
    }
}
