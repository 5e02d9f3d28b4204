//! The name, args and state of `handover.forwarder`, as 91730a90 wrote them: see [`crate::released`].

#![allow(clippy::unwrap_used)]

use super::super::forwarder_of;
use super::*;
use crate::checkpoint::testing::{name, spec};
use crate::released::{check_wire, round_trip};
use crate::tasks::Signal;

#[test]
fn forwarder_of_the_fourth_release_keeps_its_meaning() {
    check_wire("91730a90/forwarder_names", [("t", forwarder_of(&name("t")).unwrap())]);
    let [args] = round_trip("91730a90/forwarder_args", || {
        [("with_keys", Args { task: name("t"), keys: vec![-1] })]
    });
    let [output]: [<Forwarder as Task>::Output; 1] =
        round_trip("91730a90/forwarder_outputs", || [("keys", vec![-1])]);
    assert_eq!((args.task, args.keys), (name("t"), output));

    let signal = Signal::new("approved").encode(&true, Some("key")).unwrap();
    let [ended, run] = [1, 2].map(Uuid::from_u128);
    let [empty, used] = round_trip("91730a90/forwarder_states", || {
        let sent = Letter::new(signal.clone(), spec("t", 1), Some(ended));
        let used = State {
            letters: vec![Letter { posted_to: Some(run), has_started: true, ..sent }],
            keys: Some(vec![-1]),
            target: Some(Target { run, is_new: true, replaces: Some(ended) }),
            has_read: true,
            ..State::default()
        };
        [("empty", State::default()), ("with_a_letter", used)]
    });
    assert_eq!((empty.keys, used.keys), (None, Some(vec![-1])));
    let (letter, target) = (&used.letters[0], used.target.unwrap());
    assert_eq!(
        (&letter.signal, letter.not_for, letter.posted_to),
        (&signal, Some(ended), Some(run))
    );
    assert_eq!((target.run, target.replaces), (run, Some(ended)));
}
