//! A second, slower reading of a frame that does not decode whole: one item that a later build writes differently must not
//! cost the items beside it, and must not make a name look free.
//!
//! Serde cannot continue after an error. So the frame is written again, with each unreadable part left out or replaced
//! by its cautious reading, and then decoded like any other frame.

use rmp::Marker;
use rmp::decode::{read_array_len, read_map_len, read_str_from_slice};
use rmp::encode::{write_array_len, write_map_len};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::records::Named;
use crate::node::wire::{self, Wire, decode, encode};
use crate::rules::archive::Tombstone;
use crate::rules::branch::Position;
use crate::rules::claim::Claim;
use crate::rules::forward_compat::GrowingTuple;
use crate::rules::ids::{Name, RunId};
use crate::rules::lease::Epoch;
use crate::rules::message::{Answer, Question, RelayedHeader, Vote};
use crate::rules::names;
use crate::rules::votes::Ballot;

/// Gives the bytes that stand for a value from now on; none if nothing can.
type Mend = fn(&[u8]) -> Option<Vec<u8>>;

/// Says how the value of a field or variant is mended, by its name on the wire.
type Plan = fn(&str) -> Option<Mend>;

/// No list of any message is longer.
const MAX_ITEMS: usize = names::MAX_NAMES;

/// The readable part of a frame; none if the trouble is not confined to claims and items of lists.
pub(crate) fn salvage(frame: &[u8]) -> Option<Wire> {
    // Bounds the depth of the recursion below, and shows that no length is a lie.
    decode::<IgnoredAny>(frame).ok()?;
    Wire::read(&rewrite(frame, in_frame)?).ok()
}

/// The items of these lists are independent of each other: to lose one is to lose a message, which the rules allow for.
fn in_frame(field: &str) -> Option<Mend> {
    Some(match field {
        "asks" => |list| items(list, readable::<Question>),
        "answers" => |list| items(list, |item| readable::<Answer>(item).or_else(|| refusal(item))),
        "said" => |list| items(list, readable::<RelayedHeader>),
        "ballots" => |list| items(list, readable::<Ballot>),
        "votes" => |list| items(list, readable::<Vote>),
        "offers" => |list| items(list, readable::<GrowingTuple<(Name, RunId, Option<Position>)>>),
        "tombstones" => |list| items(list, readable::<Tombstone>),
        "changes" => |list| items(list, readable::<names::Written>),
        _ => return in_item(field),
    })
}

fn in_item(field: &str) -> Option<Mend> {
    Some(match field {
        "claim" | "Held" | "Superseded" => claim,
        "known" => |list| items(list, claim),
        _ => return None,
    })
}

fn readable<T: DeserializeOwned>(item: &[u8]) -> Option<Vec<u8>> {
    rewrite(item, in_item).filter(|item| decode::<T>(item).is_ok())
}

/// An unreadable claim holds its name, as it does in gossip. A value without even an outline stays as it is.
fn claim(value: &[u8]) -> Option<Vec<u8>> {
    match decode::<Claim>(value).err().and_then(|_| Claim::outline(value)) {
        Some(outline) => encode(&outline).ok().map(Vec::from),
        None => Some(value.to_vec()),
    }
}

/// An unreadable answer is a no: left out, it would count as consent after a while (Rule 13).
fn refusal(answer: &[u8]) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct Asked {
        name: Name,
        epoch: Epoch,
    }
    /// An [`Answer`] with the verdict that this build reads and never writes.
    #[derive(Serialize)]
    struct Refusal {
        name: Name,
        epoch: Epoch,
        verdict: &'static str,
        askers: [(); 0],
        known: [(); 0],
    }
    let Asked { name, epoch } = decode(answer).ok()?;
    encode(&Refusal { name, epoch, verdict: "Later", askers: [], known: [] }).ok().map(Vec::from)
}

/// A list with the items that can be mended.
fn items(mut list: &[u8], mend: Mend) -> Option<Vec<u8>> {
    let count = read_array_len(&mut list).ok().filter(|count| *count as usize <= MAX_ITEMS)?;
    let kept: Vec<Vec<u8>> = (0..count).map_while(|_| next(&mut list)).filter_map(mend).collect();
    let mut out = Vec::new();
    write_array_len(&mut out, u32::try_from(kept.len()).ok()?).ok()?;
    out.extend(kept.into_iter().flatten());
    Some(out)
}

fn rewrite(mut value: &[u8], plan: Plan) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(value.len());
    copy(&mut value, plan, &mut out).map(|()| out)
}

/// Copies the next value, and mends the fields in it that the plan names.
fn copy(rest: &mut &[u8], plan: Plan, out: &mut Vec<u8>) -> Option<()> {
    match Marker::from_u8(*rest.first()?) {
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
            let count = read_map_len(rest).ok()?;
            write_map_len(out, count).ok()?;
            for _ in 0..count {
                let key = next(rest)?;
                out.extend_from_slice(key);
                match read_str_from_slice(key).ok().and_then(|(field, _)| plan(field)) {
                    Some(mend) => out.extend(mend(next(rest)?)?),
                    None => copy(rest, plan, out)?,
                }
            }
        }
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
            let count = read_array_len(rest).ok()?;
            write_array_len(out, count).ok()?;
            (0..count).try_for_each(|_| copy(rest, plan, out))?;
        }
        _ => out.extend_from_slice(next(rest)?),
    }
    Some(())
}

/// Takes the bytes of the next value off.
fn next<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let all = *rest;
    wire::decode_next::<IgnoredAny>(rest).ok()?;
    all.get(..all.len() - rest.len())
}
