//! Arguments and signals that SQL gives as JSON.

use std::collections::BTreeMap;
use std::net::IpAddr;

use handover::prelude::*;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cluster::{Count, ready, soon};
use crate::support::Server;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Decision {
    Approve,
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Typed {
    id: Option<Uuid>,
    from: Option<IpAddr>,
    prices: Option<BTreeMap<u32, f64>>,
    wei: Option<u128>,
    decision: Option<Decision>,
}

struct Echo;

impl Flow for Echo {
    const KIND: &'static str = "echo";
    type Args = Typed;
    type Output = [Typed; 2];

    async fn run(&self, f: &mut FlowCx, args: &Typed) -> Result<[Typed; 2]> {
        Ok([args.clone(), f.signal("wait", Signal::<Typed>::new("value")).await?])
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn arguments_and_signals_decode_as_with_serde_json() {
    let server = Server::new().await;
    let a = ready(Count::default().builder("a", &server.url()).await.task(Echo), None).await;
    let number_for_variant = r#"{"decision": 0}"#;
    let cases = [
        &format!(r#"{{"id": "{}", "from": "::1", "prices": {{"7": 2}}}}"#, Uuid::now_v7()),
        r#"{"email": "a@b"}"#,
        r#"{"decision": "Unknown"}"#,
        r#"{"wei": 20000000000000000001}"#,
        r#"{"wei": -1}"#,
        number_for_variant,
        // Only the mark of JSON takes these arguments over the limit for gossip.
        &format!(r#"{{"e": ["{}", 0.5]}}"#, "x".repeat(4079)),
    ];
    for (name, json) in cases.into_iter().enumerate() {
        let sql = format!(
            "select handover.start('{name}', 'echo', '{json}');
            select handover.signal('{name}', 'value', '{number_for_variant}');
            select handover.signal('{name}', 'value', '{json}')"
        );
        server.execute(&sql).await;
        let expected = serde_json::from_str(json).ok().map(|it: Typed| [it.clone(), it]);
        let output = soon(a.get::<Echo>(&name.to_string()).output()).await;
        assert_eq!(output.clone().ok(), expected, "{json}: {output:?}");
    }
    a.close().await;
}
