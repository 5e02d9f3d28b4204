//! Sends a durable signal.

use handover::tasks::Name;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::task;
use crate::failure::{Code, Outcome};
use crate::out::Out;
use crate::page::plain;
use crate::remote::Remote;

pub(super) fn send(
    remote: &Remote,
    out: &mut Out,
    (name, signal): (&Name, &Name),
    value: &Value,
    key: Option<String>,
) -> Outcome {
    let mut query = vec![("name", name.to_string()), ("signal", signal.to_string())];
    query.extend(key.map(|key| ("key", key)));
    let answer = remote.order_with::<IgnoredAny>("task/signal", &query, &value.to_string());
    let answer = answer.map_err(|failure| task::with_similar(remote, name, failure))?;
    out.either(&answer, |page| {
        page.text(plain(format!("the signal {signal} is stored for {name}")));
    });
    Ok(Code::Done)
}
