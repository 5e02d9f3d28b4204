//! The values of a loop's earlier rounds, which are kept for their undos.
//!
//! The newest such value is whole. An older one may be a delta from the next, because undos read
//! them backwards. The delta takes the place of the value.

use bytes::Bytes;

use super::{Entry, Journal, Misfit, Stage};
use crate::codec;
use crate::rules::delta::{Delta, Signature};

/// The first byte of a delta. No MessagePack value begins with it.
const DELTA: u8 = 0xc1;
/// Values stay whole until they take about this many bytes together.
const MAX_WHOLE: u64 = 64 << 10;

pub(super) fn is_delta(value: &[u8]) -> bool {
    value.first() == Some(&DELTA)
}

impl Journal {
    /// Keeps a round that has ended, and shortens the kept round before it.
    pub(super) fn keep_round(&mut self, of_loop: &str, round: Entry) {
        let Stage::Round(number, value) = &round.stage else { return };
        let mut earlier = (1..*number).rev().map(|it| format!("{of_loop}#{it}"));
        if number.saturating_mul(value.len() as u64) > MAX_WHOLE
            && let Some(path) = earlier.find(|path| self.entries.contains_key(path))
            && let Some(Entry { stage: Stage::Round(_, old), .. }) = self.entries.get_mut(&path)
            && let (Some(delta), _) = Signature::new(value, 0).diff(old)
            && delta.apply(value).is_ok_and(|it| it == *old)
            && let Ok(encoded) = codec::encode(&(number, delta), old.len())
        {
            *old = [&[DELTA], &encoded[..]].concat().into();
        }
        self.entries.insert(format!("{of_loop}#{number}"), round);
    }

    /// The earlier round of a loop that contains the entry `inner`.
    pub(in crate::flow) fn past_round(
        &mut self,
        of_loop: &str,
        inner: &str,
    ) -> Result<Option<Stage>, Misfit> {
        let number =
            inner.strip_prefix(of_loop).and_then(|it| it.strip_prefix('#')?.split_once('/'));
        let path = number.map(|(number, _)| format!("{of_loop}#{number}"));
        let Some(Stage::Round(number, _)) = path.and_then(|path| self.stage(&path)) else {
            return Ok(None);
        };
        let damaged =
            || Misfit::Unreadable(of_loop.to_owned(), format!("round {number} is damaged"));
        let value = self.round_value(of_loop, number).ok_or_else(damaged)?;
        self.read_rounds.insert(of_loop.to_owned(), (number, value.clone()));
        Ok(Some(Stage::Round(number, value)))
    }

    fn round_value(&self, of_loop: &str, mut number: u64) -> Option<Bytes> {
        let mut deltas = Vec::new();
        let whole = loop {
            if let Some((_, value)) = self.read_rounds.get(of_loop).filter(|it| it.0 == number) {
                break value.clone();
            }
            let Stage::Round(_, value) = self.stage(&format!("{of_loop}#{number}"))? else {
                return None;
            };
            let Some(encoded) = value.strip_prefix(&[DELTA]) else { break value };
            let (base, delta) = codec::try_decode::<(u64, Delta)>(encoded)?;
            number = (base > number).then_some(base)?;
            deltas.push(delta);
        };
        deltas.iter().try_rfold(whole, |base, delta| Some(delta.apply(&base).ok()?.into()))
    }
}
