//! What an older build keeps of a newer build's state, and what it refuses.
#![allow(clippy::unwrap_used, clippy::expect_used, dead_code)]

use std::collections::BTreeMap;
use std::fmt::Debug;

use proptest::prelude::*;
use serde::Deserialize;

use super::*;

trait State: Serialize + DeserializeOwned {}
impl<S: Serialize + DeserializeOwned> State for S {}

fn bytes(value: &impl Serialize) -> Bytes {
    encode(value, Value::State, &Limits::default()).unwrap()
}

/// What a build with the state `S` writes after a step.
fn step<S: State>(stored: &[u8], change: impl FnOnce(&mut S)) -> Result<Bytes, Loss> {
    let mut state: S = crate::codec::decode(stored).expect("it is read, which is the danger");
    let Survey { mut carried, loss } = Survey::of::<S>(stored, true);
    change(&mut state);
    loss.map_or_else(|| Ok(carried.add_to(bytes(&state))), Err)
}

/// The value after two steps of the build `S`, which also finds the fields in its own state.
fn through<S: State, N: State>(new: &N) -> Result<N, Loss> {
    let first = step::<S>(&bytes(new), |_| ())?;
    let mut own = Survey::of::<S>(&first, false);
    let second = own.carried.add_to(bytes(&crate::codec::decode::<S>(&first).unwrap()));
    assert_eq!((own.loss, second.len()), (None, first.len()));
    Ok(crate::codec::decode(&second).unwrap())
}

#[track_caller]
fn assert_carried<S: State, N: State + PartialEq + Debug>(new: N) {
    assert_eq!(through::<S, N>(&new), Ok(new));
}

#[track_caller]
fn assert_refused<S: State>(new: impl Serialize) {
    for may_be_foreign in [true, false] {
        let loss = Survey::of::<S>(&bytes(&new), may_be_foreign).loss;
        assert_eq!(loss, Some(Loss::Unknown(vec!["added".into()])));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Old {
    n: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct New<A = Option<u64>> {
    n: u64,
    #[serde(default)]
    added: A,
}

const NEW: New = New { n: 1, added: Some(7) };

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct In<I> {
    inner: I,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Newtype<I>(I);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flat<I> {
    id: u8,
    #[serde(flatten)]
    rest: I,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum External<I> {
    One(I),
    Named { at: I },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t")]
enum Internal<I> {
    One(I),
    Other { added: u8 },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent<I> {
    One(I),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<I> {
    One(I),
}

#[test]
fn fields_that_are_reached_through_structs_are_carried() {
    assert_carried::<Old, _>(NEW);
    assert_carried::<In<In<Old>>, _>(In { inner: In { inner: NEW } });
    assert_carried::<Box<Old>, _>(Box::new(NEW));
    assert_carried::<In<Newtype<Old>>, _>(In { inner: Newtype(NEW) });
    assert_carried::<Flat<Old>, _>(Flat { id: 1, rest: NEW });
    assert_carried::<In<Flat<In<Old>>>, _>(In { inner: Flat { id: 1, rest: In { inner: NEW } } });
}

/// The next bidder would get the field of the last.
#[test]
fn fields_in_an_option_are_a_loss() {
    assert_refused::<Option<Old>>(Some(NEW));
    assert_refused::<In<Option<In<Old>>>>(In { inner: Some(In { inner: NEW }) });
    assert_refused::<Flat<In<Option<Old>>>>(Flat { id: 1, rest: In { inner: Some(NEW) } });
}

/// The newer build's default may be another value.
#[test]
fn zero_false_and_none_are_carried_too() {
    for added in [bytes(&0), bytes(&false), bytes(&None::<u8>), bytes(&"")] {
        let stored = [b"\x82\xa1n\x01\xa5added", &added[..]].concat();
        let written = step::<Old>(&stored, |old| old.n = 2).unwrap();
        assert_eq!(written, [b"\x82\xa1n\x02\xdb\0\0\0\x05added", &added[..]].concat());
    }
    assert_refused::<Vec<Old>>([New { n: 1, added: false }]);
}

#[test]
fn fields_in_lists_maps_and_enums_are_a_loss() {
    assert_refused::<Vec<Old>>([New::default(), NEW]);
    assert_refused::<In<(u8, Old)>>(In { inner: (1, NEW) });
    assert_refused::<BTreeMap<String, Old>>(BTreeMap::from([("a", NEW)]));
    assert_refused::<In<HashMap<u8, In<Old>>>>(In {
        inner: HashMap::from([(1, In { inner: NEW })]),
    });
    assert_refused::<Vec<Flat<Old>>>([Flat { id: 1, rest: NEW }]);
    assert_refused::<External<Old>>(External::One(NEW));
    assert_refused::<In<External<Old>>>(In { inner: External::Named { at: NEW } });
    assert_refused::<Internal<Old>>(Internal::One(NEW));
    assert_refused::<Adjacent<Old>>(Adjacent::One(NEW));
    assert_refused::<In<Untagged<Old>>>(In { inner: Untagged::One(NEW) });
}

#[test]
fn a_known_field_of_that_name_in_the_same_list_hides_no_loss() {
    assert_refused::<(New, Old)>((NEW, NEW));
    assert_refused::<Vec<Internal<Old>>>([Internal::Other { added: 1 }, Internal::One(NEW)]);
}

#[test]
fn none_in_a_list_or_a_map_is_no_loss_and_hinders_no_other_field() {
    let new = || (0..300).map(|n| (n.to_string(), New { n, added: None })).collect();
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Both<I, J> {
        map: BTreeMap<String, I>,
        last: J,
    }
    assert_carried::<Both<Old, Old>, Both<New, New>>(Both { map: new(), last: NEW });
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Aliased<V = u64> {
    #[serde(alias = "n", alias = "inner")]
    count: V,
}

#[test]
fn an_alias_is_no_unknown_field_and_hides_none() {
    assert_eq!(step::<Aliased>(&bytes(&Old { n: 4 }), |_| ()), Ok(bytes(&Aliased { count: 4 })));
    let written = step::<Aliased>(&bytes(&NEW), |_| ()).unwrap();
    assert_eq!(written, b"\x82\xa5count\x01\xdb\0\0\0\x05added\x07"[..]);
    let many =
        BTreeMap::from_iter((0..500).map(|n| (n.to_string(), Flat { id: 1, rest: Old { n } })));
    assert!(step::<BTreeMap<String, Flat<Aliased>>>(&bytes(&many), |_| ()).is_ok());
    assert_refused::<Aliased<Old>>(In { inner: NEW });
    assert_refused::<Aliased<Flat<Old>>>(In { inner: Flat { id: 1, rest: NEW } });
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Later {
    n: u64,
    other: u64,
}

#[test]
fn a_rename_is_a_loss_because_the_task_would_continue_from_the_default() {
    let loss = || Loss::Fields { dropped: vec!["added".into()], filled: vec!["other".into()] };
    assert_eq!(through::<Later, _>(&NEW), Err(loss()));
    assert_eq!(through::<Later, _>(&New { n: 1, added: 0 }), Err(loss()));
    assert!(Survey::of::<Later>(&bytes(&NEW), true).carried.is_empty(), "a resume drops it");
}

#[test]
fn a_field_that_was_carried_is_not_taken_for_a_rename() {
    let rolled_back = step::<Old>(&bytes(&NEW), |_| ()).unwrap();
    let later = step::<Later>(&rolled_back, |it| it.other = 3).unwrap();
    let again = step::<New>(&later, |_| ());
    assert_eq!(crate::codec::decode(&again.unwrap()), Ok(NEW));
}

#[test]
fn a_renamed_field_that_is_skipped_while_empty_is_carried() {
    #[derive(Serialize, Deserialize)]
    struct Renamed {
        n: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        other: Option<u64>,
    }
    assert_carried::<Renamed, _>(NEW);
}

#[test]
fn fields_go_with_their_struct_and_do_not_return() {
    let mut carried = Survey::of::<In<Old>>(&bytes(&In { inner: NEW }), true).carried;
    let some = bytes(&In { inner: Some(Old { n: 2 }) });
    assert_ne!(carried.add_to(some.clone()), some);
    carried.add_to(bytes(&In { inner: None::<Old> }));
    assert!(carried.is_empty());
    assert_eq!(carried.add_to(some.clone()).as_ptr(), some.as_ptr(), "and nothing is copied");
}

#[test]
fn hash_orders_caches_and_filtered_maps_are_no_false_alarm() {
    #[derive(Serialize, Deserialize)]
    struct Busy {
        sets: HashSet<(String, Old)>,
        maps: HashMap<String, Internal<Old>>,
        #[serde(skip_deserializing)]
        cache: u64,
        #[serde(deserialize_with = "fresh")]
        recent: BTreeMap<String, u64>,
    }
    fn fresh<'de, D: serde::Deserializer<'de>>(from: D) -> Result<BTreeMap<String, u64>, D::Error> {
        Ok(BTreeMap::deserialize(from)?.into_iter().filter(|(_, at)| *at > 250).collect())
    }
    let all = || (0..300).map(|n| (n.to_string(), n));
    let busy = Busy {
        sets: all().map(|(key, n)| (key, Old { n })).collect(),
        maps: all().map(|(key, n)| (key, Internal::One(Old { n }))).collect(),
        cache: 5,
        recent: all().collect(),
    };
    let Survey { carried, loss } = Survey::of::<Busy>(&bytes(&busy), true);
    assert!(carried.is_empty() && loss.is_none(), "{carried:?} {loss:?}");
}

proptest! {
    #[test]
    fn any_number_of_added_fields_returns_with_the_older_builds_change(
        added in prop::collection::btree_map("[a-m]{1,40}", (any::<i64>(), ".*"), 0..80),
        n: u64,
    ) {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Wide {
            n: u64,
            #[serde(flatten)]
            added: BTreeMap<String, (i64, String)>,
        }
        let stored = bytes(&In { inner: Wide { n: 0, added: added.clone() } });
        let written = step::<In<Old>>(&stored, |it| it.inner.n = n).unwrap();
        prop_assert_eq!(crate::codec::decode(&written), Ok(In { inner: Wide { n, added } }));
    }
}
