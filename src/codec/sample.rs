//! Reads some of a flow's values back when they are written. A value that cannot be read would
//! otherwise show only at the next deploy.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::panic::{AssertUnwindSafe, catch_unwind};

use foldhash::fast::FixedState;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{decode, encode};
use crate::rules::limits;

thread_local! {
    /// The number of values of each type and variant. For each thread, so that steps share no lock.
    static WRITTEN: RefCell<HashMap<u64, u64, FixedState>> = RefCell::default();
}

/// Warns if a value cannot be read. Checks the first of its type and variant, and then ever fewer.
pub(crate) fn spot_check<T: Serialize + DeserializeOwned>(value: &T) {
    let name = type_name::<T>();
    if is_due(FixedState::default().hash_one((name, std::mem::discriminant(value)))) {
        let read = || decode::<T>(&encode(value, limits::STATE).ok()?).err();
        if let Ok(Some(error)) = catch_unwind(AssertUnwindSafe(read)) {
            warn(name, &error.into_cause());
        }
    }
}

fn is_due(key: u64) -> bool {
    WRITTEN.with_borrow_mut(|written| {
        let count = written.entry(key).or_default();
        *count += 1;
        count.is_power_of_two()
    })
}

fn warn(name: &str, why: &str) {
    tracing::warn!(target: "handover::task", "a flow's value was written and cannot be read again ({why}): the flow continues, but is parked when it next needs the stored value, as after a move; fix how {name} is serialised");
}
