//! Values that a build does not know and reads as something else, as the variants of an enum with `#[serde(other)]`.

use std::collections::HashMap;

use foldhash::fast::FixedState;

use super::dropped::{FOREIGN, Reader, Token};

/// More different texts at one place are data, not the names of variants.
const VARIETY: usize = 32;
/// So are longer ones, in bytes.
const LONGEST: usize = 64;
/// Bound on the texts that are looked at more closely: each costs as much as reading the whole value.
const MOST: usize = 8;

/// An enum does not take this for a variant; whatever reads nothing of a value does not mind.
const LIST: &[u8] = b"\x90";

/// A short text in an encoding.
#[derive(Clone)]
struct Text<'a> {
    value: &'a [u8],
    at: usize,
}

/// The different texts at each place, one more than [`VARIETY`] at most.
type Texts<'a> = HashMap<u64, Vec<Text<'a>>, FixedState>;

/// The places of the texts that become others when a stored value is read, whatever they are. `again` reads a value and
/// writes what came of it; `read` is what that makes of the stored one. `path` says where a value cannot be read.
pub(super) fn replaced(
    stored: &[u8],
    read: &[u8],
    again: impl Fn(&[u8]) -> Option<usize>,
    path: impl Fn(&[u8]) -> String,
) -> Vec<String> {
    let known = texts(read);
    let is_new = |place: &u64, text: &Text<'_>| {
        let known = known.get(place).filter(|known| known.len() <= VARIETY);
        known.is_some_and(|known| known.iter().all(|known| known.value != text.value))
    };
    let with = |text: &Text<'_>, other: &[u8]| {
        let (before, after) = (&stored[..text.at], &stored[text.at + text.value.len()..]);
        [before, other, after].concat()
    };
    // Code that converts texts makes another one of another text.
    let is_lost = |text: &Text<'_>| {
        let foreign = FOREIGN.iter().find(|foreign| foreign.len() != text.value.len());
        let same = foreign.is_some_and(|foreign| again(&with(text, foreign)) == Some(read.len()));
        same && again(&with(text, LIST)).is_none()
    };
    let few = texts(stored).into_iter().filter(|(_, texts)| texts.len() <= VARIETY);
    let all = few.flat_map(|(place, texts)| texts.into_iter().map(move |text| (place, text)));
    let new = all.filter(|(place, text)| is_new(place, text)).map(|(_, text)| text);
    let lost = new.take(MOST).filter(is_lost);
    let mut lost: Vec<String> = lost.map(|text| path(&with(&text, LIST))).collect();
    lost.sort();
    lost.dedup();
    lost
}

fn texts(bytes: &[u8]) -> Texts<'_> {
    let mut texts = Texts::default();
    let _ = gather(&mut Reader { bytes, at: 0 }, 0, &mut texts);
    texts
}

fn gather<'a>(reader: &mut Reader<'a>, of: u64, texts: &mut Texts<'a>) -> Option<()> {
    let at = reader.at;
    match reader.token()? {
        Token::List(len) => (0..len).try_for_each(|_| gather(reader, of, texts))?,
        Token::Map(len) => {
            for _ in 0..len {
                let (place, _) = reader.key(of)?;
                gather(reader, place, texts)?;
            }
        }
        Token::Scalar => {
            let value = reader.bytes.get(at..reader.at)?;
            let is_text = matches!(value.first(), Some(0xa0..=0xbf | 0xd9));
            if is_text && value.len() <= LONGEST {
                let known = texts.entry(of).or_default();
                if known.len() <= VARIETY && known.iter().all(|known| known.value != value) {
                    known.push(Text { value, at });
                }
            }
        }
    }
    Some(())
}
