//! Users' types, in each role that a value can have.

use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserializer, Serializer};
use serde_json::json;

use super::logging::log_of_this_thread;
use super::*;
use crate::error::Result;
use crate::flow::{Flow, FlowCx, Storable};
use crate::tasks::Signal;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged<T> {
    Login { it: T },
}

/// A text in JSON, and a number otherwise, as with the crate `bitflags`.
#[derive(Clone, Debug, PartialEq)]
struct Flags(u8);

impl Serialize for Flags {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { to.collect_str(&self.0) } else { to.serialize_u8(self.0) }
    }
}

impl<'de> Deserialize<'de> for Flags {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(Self(match from.is_human_readable() {
            true => String::deserialize(from)?.parse().unwrap(),
            false => u8::deserialize(from)?,
        }))
    }
}

/// Keeps its args as a step's result, and returns the first signal unless it equals them.
struct Compare<T>(PhantomData<T>);

impl<T: Storable + Clone + PartialEq + Sync + 'static> Flow for Compare<T> {
    const KIND: &'static str = "compare";
    type Args = T;
    type Output = Option<T>;

    async fn run(&self, f: &mut FlowCx, args: &T) -> Result<Option<T>> {
        let kept = f.step("keep", |_| async { Ok(args.clone()) }).await?;
        let sent = f.signal("wait", Signal::<T>::new("value")).await?;
        Ok((sent != kept).then_some(sent))
    }
}

async fn node<T>(id: &str, seed: Option<&Node>) -> Node
where
    Compare<T>: Flow,
{
    ready(builder(id, seeds_of(seed), Arc::default()).task(Compare::<T>(PhantomData))).await
}

#[tokio::test(start_paused = true)]
async fn addresses_in_a_tagged_enum_survive_a_deploy() {
    type Login = Tagged<(IpAddr, Ipv4Addr)>;
    let login = |last| Login::Login { it: ([127, 0, 0, last].into(), Ipv4Addr::LOCALHOST) };
    let a = node::<Login>("a", None).await;
    a.run::<Compare<Login>>("t", login(1)).await.unwrap();
    let b = node::<Login>("b", Some(&a)).await;
    sleep(Duration::from_secs(2)).await;
    a.leave().await.unwrap();
    let task = b.get::<Compare<Login>>("t");
    task.signal(Signal::new("value"), login(2)).await.unwrap();
    assert_eq!(timeout(SOON, task.output()).await.unwrap(), Ok(Some(login(2))));
}

#[tokio::test(start_paused = true)]
async fn type_with_two_forms_is_read_as_args_and_signal_and_reported_as_a_result() {
    let (log, _listening) = log_of_this_thread();
    let (a, value) = (node::<Tagged<Flags>>("a", None).await, Tagged::Login { it: Flags(5) });
    let task = a.run::<Compare<Tagged<Flags>>>("t", value.clone()).await.unwrap();
    task.signal(Signal::new("value"), value).await.unwrap();
    assert_eq!(timeout(SOON, task.output()).await.unwrap(), Ok(None));
    let log = std::fs::read_to_string(log.path()).unwrap();
    let told = Vec::from_iter(log.lines().filter(|it| it.contains("cannot be read again")));
    assert!(matches!(told[..], [it] if it.contains("Flags") && it.contains("`tag`")), "{log}");
}

#[tokio::test(start_paused = true)]
async fn args_that_their_own_type_cannot_read_are_refused() {
    type Wide = Compare<Tagged<u128>>;
    let (a, args) = (start("a", None).await, Tagged::Login { it: 1 });
    let refused = a.run::<Wide>("t", args.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("128-bit"), "{refused}");
    assert!(crate::store::Work::encode_args::<Wide>(&args).is_err());
}

#[tokio::test(start_paused = true)]
async fn number_from_an_operator_is_no_variant() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Decision {
        Approve,
        Reject,
    }
    let a = node::<Decision>("a", None).await;
    let task = a.run::<Compare<Decision>>("t", Decision::Reject).await.unwrap();
    for value in [json!(0), json!("Reject")] {
        a.task("t").signal("value", value, None).await.unwrap();
    }
    assert_eq!(timeout(SOON, task.output()).await.unwrap(), Ok(None));
}
