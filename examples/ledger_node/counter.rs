//! A counter in a file, which checks fencing tokens as a database would.

use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::time::Duration;

use handover::names::{Held, Names};
use handover::tasks::Fence;
use observer::stdio::say;

use super::protocol::Event;

/// The work under the lock awaits in pieces, so that a stopped process has some left when it wakes.
const PIECE: Duration = Duration::from_millis(20);

/// Under the lock: reads the counter, works for `work_ms`, and writes the counter plus one.
pub async fn add(names: &Names, path: &Path, work_ms: u64) -> Event {
    let mut tokens = Vec::new();
    let seen = &mut tokens;
    let work = async move |lock: Held| {
        seen.extend(lock.token());
        let read = fenced(path, lock.token(), None)?;
        say(&Event::Read);
        for _ in 0..work_ms / PIECE.as_millis() as u64 {
            tokio::time::sleep(PIECE).await;
            seen.extend(lock.token());
        }
        fenced(path, lock.token(), Some(read + 1))
    };
    let sum = match names.with_lock("counter", work).await {
        Ok(sum) => sum.map_err(|error| error.to_string()),
        Err(error) => Err(format!("{error:?}")),
    };
    tokens.dedup();
    Event::Added { sum, tokens }
}

/// Writes the token, and the value if there is one. Returns the counter's value.
fn fenced(path: &Path, token: Option<Fence>, value: Option<u64>) -> io::Result<u64> {
    let mut file =
        File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    file.lock()?;
    let (highest, old): (Option<Fence>, u64) = serde_json::from_reader(&file).unwrap_or_default();
    if !token.as_ref().is_some_and(|token| token.accepted_over(highest.as_ref())) {
        return Err(io::Error::other("the token is refused"));
    }
    let value = value.unwrap_or(old);
    file.set_len(0)?;
    file.rewind()?;
    serde_json::to_writer(file, &(token, value))?;
    Ok(value)
}
