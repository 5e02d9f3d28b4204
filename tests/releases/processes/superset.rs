//! Whether today's JSON has all that a release's JSON had.

use serde_json::{Value, json};

/// How closely two values must match.
#[derive(Clone, Copy)]
pub enum Match {
    /// The cluster has settled: fields keep their types, and words for programs keep their values.
    Settled,
    /// Tasks are changing state: a field may be null, and only the kind of an event or error counts.
    Changing,
}

impl Match {
    fn is_word(self, field: &str) -> bool {
        const SETTLED: [&str; 11] = [
            "at_start", "cause", "ended", "kind", "order", "outcome", "reason", "rest", "state",
            "stop", "verdict",
        ];
        ["error", "event"].contains(&field)
            || matches!(self, Self::Settled) && SETTLED.contains(&field)
    }

    /// Durations come and go with steps and attempts.
    fn may_be_null(self, field: &str) -> bool {
        matches!(self, Self::Changing) || field.ends_with("_ms") || field == "longest_step"
    }

    /// Fields and list items may be added. The error has the path of the first difference.
    pub fn covers(self, path: &str, released: &Value, today: &Value) -> Result<(), String> {
        let field = path.rsplit('.').next().unwrap_or(path);
        match (released, today) {
            (Value::Object(released), Value::Object(today)) => {
                // The answer to a cancel may not show the end yet, and then omits its time.
                let may_end_later =
                    matches!(self, Self::Changing) && released.get("state") != today.get("state");
                let mut due =
                    released.iter().filter(|it| !(may_end_later && it.0 == "ended_unix_ms"));
                due.try_for_each(|(field, released)| {
                    let path = format!("{path}.{field}");
                    self.covers(&path, released, today.get(field).ok_or(format!("{path} is gone"))?)
                })
            }
            (Value::Array(released), Value::Array(today)) => released.iter().try_for_each(|item| {
                let is_kept = today.iter().any(|today| self.covers(path, item, today).is_ok());
                is_kept.then_some(()).ok_or(format!("{path} has nothing like {item}"))
            }),
            (Value::Null, _) | (Value::Bool(_), Value::Bool(_)) => Ok(()),
            (Value::Number(_), Value::Number(_)) => Ok(()),
            (Value::String(released), Value::String(today))
                if released == today || released.contains(' ') || !self.is_word(field) =>
            {
                Ok(())
            }
            (_, Value::Null) if self.may_be_null(field) => Ok(()),
            _ => Err(format!("{path} was {released}, and is {today}")),
        }
    }
}

pub fn only_additions_pass() {
    let covers = |today: &str| {
        let released = r#"{"tasks": [{"state": "paused", "step": 1, "text": "a"}]}"#;
        Match::Settled.covers("", &released.parse().unwrap(), &today.parse().unwrap()).is_ok()
    };
    assert!(covers(r#"{"tasks": [{}, {"state": "paused", "step": 2, "text": "b", "new": 0}]}"#));
    for task in [
        r#"{"state": "halted", "step": 1, "text": "a"}"#,
        r#"{"state": "paused", "step": "1", "text": "a"}"#,
        r#"{"state": "paused", "step": null, "text": "a"}"#,
        r#"{"state": "paused", "step": 1}"#,
    ] {
        assert!(!covers(&format!(r#"{{"tasks": [{task}]}}"#)), "{task}");
    }
    let ended = json!({"state": "cancelled", "ended_unix_ms": 1});
    for (state, passes) in [("running", true), ("cancelled", false)] {
        assert_eq!(Match::Changing.covers("", &ended, &json!({"state": state})).is_ok(), passes);
    }
}
