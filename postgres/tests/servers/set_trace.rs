//! The trace context of a transaction.

use std::collections::BTreeMap;

use handover::store::Store;
use handover::tasks::Name;
use handover::trace::TraceContext;
use handover_postgres::{Postgres, Schema, Settings};

use crate::support::Server;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Returns the contexts of a run and of its first signal.
async fn traces(store: &Postgres, name: &str) -> [Option<TraceContext>; 2] {
    let run = store.describe(&Name::new(name).unwrap()).await.unwrap().unwrap();
    let decode = || rmp_serde::from_slice::<BTreeMap<String, TraceContext>>(&run.nodes).unwrap();
    let signal = store.signals(&run.name, run.run, &[]).await.unwrap().remove(0);
    [(!run.nodes.is_empty()).then(|| decode()["t"].clone()), signal.trace]
}

#[needs::postgres]
#[tokio::test]
async fn sql_accepts_the_headers_that_rust_accepts_until_the_transaction_ends() {
    let server = Server::new().await;
    let builder = Postgres::builder(Settings::parse(&server.url()).unwrap());
    let store = builder.schema(Schema::new("shop").unwrap()).connect().await.unwrap();
    let user = server.client().await;
    let headers: [(Option<&str>, Option<&str>); 10] = [
        (None, Some("a=b")),
        (Some("it's no header"), None),
        (Some(&format!("{PARENT}0")), None),
        (Some(&format!("00-{:032}-{:016}-01", 0, 1)), None),
        (Some(&format!("00-{:032}-{:016}-01", 1, 0)), None),
        (Some(&format!("\u{a0}{}\r\n", PARENT.to_uppercase())), Some(" a=B, c='\\\t")),
        (Some(PARENT), Some(&"x".repeat(512))),
        (Some(PARENT), Some(&"x".repeat(513))),
        (Some(PARENT), Some("a=ü")),
        (Some(PARENT), None),
    ];
    for (number, (parent, state)) in headers.into_iter().enumerate() {
        user.batch_execute("begin").await.unwrap();
        user.execute("select shop.set_trace($1, $2)", &[&parent, &state]).await.unwrap();
        let start = ["start", "follow_up"][number % 2];
        let sql =
            format!("select shop.{start}('{number}', 'k'), shop.signal('{number}', 'go'); commit");
        user.batch_execute(&sql).await.unwrap();
        let expected = TraceContext::new(parent.unwrap_or_default(), state.unwrap_or_default());
        assert_eq!(traces(&store, &number.to_string()).await, [expected.clone(), expected]);
    }
    user.batch_execute("select shop.signal('after', 'go', kind => 'k')").await.unwrap();
    assert_eq!(traces(&store, "after").await, [None, None]);
}
