//! Reads the values that serde buffers: those inside `tag`, `untagged` and `flatten`.
//!
//! serde's buffer always claims to be human-readable. So an address in it expects a text, although
//! it was written as numbers, and a unit struct expects null instead of `[]`. Released nodes read
//! only the written forms elsewhere, and a writer cannot see what will be buffered. So the reader
//! converts these values on their way into the buffer.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use super::tree::Tree;

/// The most decodings in a search, and the bytes that they may read together.
const BUDGET: (usize, usize) = (128, 256 << 20);
/// The keys of a larger map are taken for data, so its values share a site.
const MAX_FIELDS: usize = 32;

/// A value that a list may stand for. Only the type knows whether it does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Meaning {
    Address,
    UnitStruct,
}

/// Such lists under the field of this name.
type Site = (Meaning, String);

/// The conversions of one decoding. `IpAddr` and `SocketAddr` are always converted, because they
/// have the names of their variants.
#[derive(Clone, Default)]
pub(super) struct Plan {
    sites: BTreeSet<Site>,
    /// Gets a value that an address or a unit struct refuses, but a text or an option accepts.
    decoy: Option<Site>,
}

/// The buffers of one decoding.
#[derive(Default)]
pub(super) struct Buffers {
    pub(super) plan: Option<Plan>,
    pub(super) count: Cell<usize>,
    unconverted: RefCell<BTreeSet<Site>>,
}

impl Buffers {
    pub(super) fn new(plan: Option<Plan>) -> Self {
        Self { plan, ..Self::default() }
    }

    pub(super) fn convert(&self, tree: &mut Tree, field: &str) {
        if let Some(converted) = self.converted(tree, field) {
            *tree = converted;
            return;
        }
        match tree {
            Tree::List(items) => items.iter_mut().for_each(|it| self.convert(it, field)),
            Tree::Map(entries) => {
                let has_fields = entries.len() <= MAX_FIELDS;
                for (key, value) in entries {
                    match key {
                        Tree::Text(name) if has_fields => self.convert(value, name),
                        _ => self.convert(value, field),
                    }
                    self.convert(key, field);
                }
            }
            _ => {}
        }
    }

    fn converted(&self, tree: &Tree, field: &str) -> Option<Tree> {
        let (meaning, converted, decoy) = match tree {
            Tree::Map(entries) => {
                return match &entries[..] {
                    [(Tree::Text(name), it)] if name == "V4" || name == "V6" => address(it),
                    _ => None,
                };
            }
            Tree::List(items) if items.is_empty() => (Meaning::UnitStruct, Tree::Unit, Tree::None),
            _ => (Meaning::Address, address(tree)?, Tree::Text(String::new())),
        };
        let (plan, site) = (self.plan.as_ref()?, (meaning, field.to_owned()));
        if plan.sites.contains(&site) {
            return Some(if plan.decoy == Some(site) { decoy } else { converted });
        }
        let mut unconverted = self.unconverted.borrow_mut();
        if unconverted.len() < BUDGET.0 {
            unconverted.insert(site);
        }
        None
    }
}

/// The text of an address, with or without a port.
fn address(tree: &Tree) -> Option<Tree> {
    let Tree::List(items) = tree else { return None };
    Some(Tree::Text(match &items[..] {
        [Tree::List(octets), Tree::Unsigned(port)] => {
            SocketAddr::new(ip(octets)?, u16::try_from(*port).ok()?).to_string()
        }
        octets => ip(octets)?.to_string(),
    }))
}

fn ip(items: &[Tree]) -> Option<IpAddr> {
    let octet = |it: &Tree| if let Tree::Unsigned(it) = it { u8::try_from(*it).ok() } else { None };
    let octets: Vec<u8> = items.iter().take(17).map(octet).collect::<Option<_>>()?;
    let v4 = <[u8; 4]>::try_from(&octets[..]).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(IpAddr::from)).ok()
}

/// Whether a value may contain an `IpAddr` or a `SocketAddr`.
pub(super) fn may_have_address(bytes: &[u8]) -> bool {
    bytes.windows(4).any(|it| matches!(it, [0x81, 0xa2, b'V', b'4' | b'6']))
}

/// Finds the conversions with which a value of `len` bytes decodes. `decode` returns its error.
pub(super) fn search(
    len: usize,
    decode: &dyn Fn(Plan) -> (Buffers, Option<String>),
) -> Option<Plan> {
    let (mut open, mut furthest) = (VecDeque::from([BTreeSet::new()]), 0);
    for _ in 0..BUDGET.0.min(BUDGET.1 / len.max(1)) {
        let plan = Plan { sites: open.pop_front()?, decoy: None };
        let (buffers, error) = decode(plan.clone());
        let Some(error) = error else {
            // A field that also takes the decoy has another type, and must keep its list.
            let refuses_decoy = |site: &Site| {
                decode(Plan { decoy: Some(site.clone()), ..plan.clone() }).1.is_some()
            };
            if plan.sites.iter().all(refuses_decoy) {
                return Some(plan);
            }
            continue;
        };
        if buffers.count.get() < furthest {
            continue;
        }
        furthest = buffers.count.get();
        let mut suspects = buffers.unconverted.take();
        suspects.retain(|(meaning, _)| match meaning {
            _ if error.contains("untagged") => true,
            Meaning::Address => error.ends_with(" address"),
            Meaning::UnitStruct => error.contains("unit struct"),
        });
        let singly = suspects.iter().map(|site| BTreeSet::from([site.clone()]));
        for more in [suspects.clone()].into_iter().chain(singly) {
            let sites = &plan.sites | &more;
            if !more.is_empty() && open.len().max(sites.len()) < BUDGET.0 && !open.contains(&sites)
            {
                open.push_back(sites);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;
    use std::fmt::Debug;
    use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    use super::*;
    use crate::codec::{decode, encode};

    macro_rules! data {
        ($($item:item)*) => {$(#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)] $item)*};
    }

    data! {
        struct Unit;
        struct Fields<T> { it: T, numbers: Vec<u8>, json: Value, empty: Option<Vec<u8>> }
        struct Flat<T> { own: T, #[serde(flatten)] rest: Fields<T> }
        #[serde(tag = "type")] enum Tagged<T> { One { it: T } }
        #[serde(untagged)] enum Untagged<T, U = bool> { One(T), Other(U) }
    }

    fn recoded<T: DeserializeOwned>(value: &impl Serialize) -> Result<T, String> {
        decode(&encode(value, 1 << 20).unwrap()).map_err(|error| error.into_cause())
    }

    /// Beside lists that only look like addresses and unit structs.
    fn survives<T: Serialize + DeserializeOwned + Clone + Debug + PartialEq>(it: T) {
        let (own, numbers) = (it.clone(), vec![1, 2, 3, 4]);
        let rest = Fields { it, json: json!([numbers, []]), numbers, empty: Some(Vec::new()) };
        let tagged = vec![Tagged::One { it: rest.clone() }; 3];
        let all = (tagged, Untagged::<_>::One(rest.clone()), Flat { own, rest });
        assert_eq!(recoded(&all), Ok(all));
    }

    #[test]
    fn addresses_and_unit_structs_survive_in_buffers() {
        let (v4, v6) = (Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST);
        survives((
            BTreeMap::from([(IpAddr::V4(v4), SocketAddr::from((v6, 80)))]),
            (uuid::Uuid::max(), -1, 0.1_f32),
        ));
        let hosts = BTreeMap::from_iter((0..200).map(|it| (it.to_string(), v4)));
        survives((hosts, Some(v6), SocketAddrV4::new(v4, 80)));
        survives(Unit);
    }

    #[test]
    fn address_does_not_fall_to_a_later_variant() {
        let value = Untagged::<IpAddr, Value>::One(Ipv4Addr::LOCALHOST.into());
        assert_eq!(recoded(&value), Ok(value));
    }

    #[test]
    fn list_is_not_converted_for_another_type() {
        assert!(recoded::<Untagged<String>>(&[1, 2, 3, 4]).is_err());
        assert!(recoded::<Untagged<Option<u8>>>(&[0; 0]).is_err());
        let own = Tagged::One { it: BTreeMap::from([("V4".to_owned(), [1, 2, 3, 4])]) };
        assert_eq!(recoded(&own), Ok(own));
    }
}
