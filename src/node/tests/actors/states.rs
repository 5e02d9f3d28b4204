//! States that cannot be saved, or read again.

use super::*;

struct Text;

impl Actor for Text {
    const KIND: &'static str = "text";
    type State = String;
    type Event = ();
    type Messages = (usize,);
}

impl Handler<usize> for Text {
    const NAME: &'static str = "grow";
    type Answer = usize;

    async fn handle(&self, _: &mut ActorCx<Self>, text: &mut String, more: usize) -> Result<usize> {
        text.push_str(&"x".repeat(more));
        Ok(text.len())
    }
}

#[test]
fn a_message_that_makes_the_state_too_large_fails_alone() {
    let mut text = crate::testing::ActorTrial::new(|_| Text, 1).start();
    assert_eq!(text.ask(1), Ok(1));
    for more in [16 << 20, 65 << 20] {
        assert!(matches!(text.ask(more), Err(MailError::Failed { .. })));
    }
    assert_eq!(text.ask(1), Ok(2));
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Value {
    #[default]
    Sound,
    Unreadable {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    },
    #[serde(skip)]
    Unwritable,
}

/// Its alarm stores this value, and so does the message `true`.
struct Spoiler(Value);

impl Actor for Spoiler {
    const KIND: &'static str = "spoiler";
    type State = Value;
    type Event = ();
    type Messages = (bool,);

    async fn alarm(&self, _: &mut ActorCx<Self>, value: &mut Value) -> Result<()> {
        *value = self.0.clone();
        Ok(())
    }
}

impl Handler<bool> for Spoiler {
    const NAME: &'static str = "spoil";
    type Answer = ();

    async fn handle(&self, cx: &mut ActorCx<Self>, value: &mut Value, now: bool) -> Result<()> {
        cx.set_alarm(cx.now() + SECOND);
        if now { self.alarm(cx, value).await } else { Ok(()) }
    }
}

#[test]
fn a_message_or_an_alarm_that_spoils_the_state_fails_alone() {
    for value in [Value::Unreadable { tags: Vec::new() }, Value::Unwritable] {
        let mut actor = crate::testing::ActorTrial::new(move |_| Spoiler(value.clone()), 1).start();
        assert!(matches!(actor.ask(true), Err(MailError::Failed { .. })));
        assert_eq!(actor.ask(false), Ok(()));
        actor.advance(3 * SECOND);
        assert_eq!((actor.ask(false), actor.state()), (Ok(()), Value::Sound));
    }
}
