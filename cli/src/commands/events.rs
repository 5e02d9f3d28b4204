//! The stream of events.

use std::io::{BufRead, BufReader, Read};
use std::time::{Duration, Instant};

use handover::for_admin::Backoff;
use handover::inspect::Happening;
use serde::Deserialize;
use serde_json::{Value, json};

use super::history;
use crate::failure::{Code, Outcome};
use crate::out::Out;
use crate::page::{Span, Tone, plain};
use crate::remote::Remote;
use crate::text::{now_unix_ms, time_of_day};

const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay grows while streams end at once, as they do on a node that drains.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
const LONGEST_EVENT: usize = 1 << 20;

pub(super) fn run(remote: &Remote, out: &mut Out, patience: Option<Duration>) -> Outcome {
    let mut stream = remote.stream("events")?;
    let mut pause = RECONNECT_BACKOFF.first();
    loop {
        let began = Instant::now();
        out.note("Listening; times are UTC.");
        follow(BufReader::new(stream), out);
        if out.is_closed() {
            return Ok(Code::Done);
        }
        tell(out, "gap", &json!({}));
        let first = RECONNECT_BACKOFF.first();
        pause = if began.elapsed() < first { RECONNECT_BACKOFF.after(pause) } else { first };
        remote.prefer_next();
        let until = Instant::now() + patience.unwrap_or(RECONNECT_TIMEOUT);
        stream = loop {
            std::thread::sleep(pause);
            match remote.stream("events") {
                Err(failure) if failure.may_pass() && Instant::now() < until => {}
                stream => break stream?,
            }
        };
    }
}

/// Reads server-sent events until the stream ends or breaks, or nobody reads the output.
fn follow(mut stream: impl BufRead, out: &mut Out) {
    let (mut event, mut data, mut line) = (String::new(), String::new(), Vec::new());
    while !out.is_closed() {
        line.clear();
        let room = LONGEST_EVENT.saturating_sub(data.len()) as u64;
        if stream.by_ref().take(room).read_until(b'\n', &mut line).is_err()
            || !line.ends_with(b"\n")
        {
            return;
        }
        let line = String::from_utf8_lossy(&line);
        let line = line.trim_end_matches(['\r', '\n']);
        match line.split_once(':') {
            Some(("event", name)) => name.trim().clone_into(&mut event),
            Some(("data", more)) => data += more,
            None if line.is_empty() => {
                if let Ok(data) = serde_json::from_str(&data) {
                    tell(out, &event, &data);
                }
                event.clear();
                data.clear();
            }
            _ => {}
        }
    }
}

fn tell(out: &mut Out, event: &str, data: &Value) {
    out.either(&json!({ "event": event, "data": data }), |page| {
        let happening = Happening::deserialize(data).ok();
        let at = happening.as_ref().map_or_else(now_unix_ms, |entry| entry.at_unix_ms);
        let text = happening
            .map_or_else(|| described(event, data), |entry| history::sentence(&entry, true));
        page.labelled(plain(format!("{} ", time_of_day(at))), text);
    });
}

/// Needs no knowledge of the event, so that those of later releases are shown too.
fn described(event: &str, data: &Value) -> Span {
    match event {
        "gap" => {
            return Tone::Warning
                .of("the stream has ended; events are missed until the command reconnects");
        }
        "lagged" => {
            return Tone::Warning
                .of(format!("{} events were missed: they came too fast", data["missed"]));
        }
        _ => {}
    }
    let bare = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut words = vec![data.get("name").map_or_else(|| event.to_owned(), bare)];
    words.extend(data.get("event").map(bare));
    let fields = data.as_object().into_iter().flatten();
    let fields = fields.filter(|(key, value)| {
        !["name", "event", "run"].contains(&key.as_str()) && !value.is_null()
    });
    words.extend(fields.map(|(key, value)| format!("{key}={}", bare(value))));
    plain(words.join(" "))
}
