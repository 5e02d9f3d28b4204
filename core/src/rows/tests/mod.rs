//! Tests of the decisions that the library's model check (`src/store/memory/model_check`) does not reach.
#![allow(clippy::unwrap_used)]

mod intake;
mod polls;
mod runs;

use uuid::Uuid;

use super::*;
use crate::time::Time;

const EARLIER: Uuid = Uuid::from_u128(1);
const RUN: Uuid = Uuid::from_u128(2);
const LATER: Uuid = Uuid::from_u128(3);

fn at(ms: u64) -> Clocks {
    let time = Time::from_micros(ms * 1000);
    Clocks { timer: time, boot: time }
}
