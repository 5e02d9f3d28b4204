//! Listings, counts and bulk commands in large tables, and beside users' transactions.

use std::time::{Duration, Instant};

use handover::store::{Action, Filter, Order, State, Store};
use handover::tasks::{Kind, Name};

use crate::sql::room;
use crate::support::{Server, until};

const CANCEL: Action = Action::Cancel { retention: Duration::from_secs(3600) };
const TIME: &str = "handover.time_ms(ended_ms, run)";

fn filter(change: impl FnOnce(&mut Filter)) -> Filter {
    let mut filter = Filter::default();
    filter.limit = 50;
    change(&mut filter);
    filter
}

/// `ROWS=1000000` with `--nocapture` prints the times for a million rows.
#[needs::postgres]
#[tokio::test]
async fn large_table_is_listed_as_plain_sql_lists_it_and_recounted_after_a_command() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    let rows = std::env::var("ROWS").unwrap_or_else(|_| "30000".into());
    server.execute(&include_str!("../support/history.sql").replace("ROWS", &rows)).await;
    let middle = server.number("select avg(ended_ms)::bigint from handover.tasks").await as u64;
    for (mut filter, condition) in [
        (filter(|it| it.folded = true), "kind <> 'page'"),
        (filter(|it| it.kinds = vec![Kind::new("webhook").unwrap()]), "kind = 'webhook'"),
        (filter(|it| it.states = vec![State::Waiting]), "delete_after is null"),
        (filter(|it| it.with_note = true), "stage = 'failed'"),
        (filter(|it| it.sleeping = Some(true)), "stage = 'started'"),
        (filter(|it| it.key = Name::new("supplier").ok()), "kind = 'sync'"),
        (filter(|it| it.key = Name::new("customer/7").ok()), "limit_key = 'customer/7'"),
        (filter(|it| it.prefix = "re".into()), "name like 're%'"),
        (
            filter(|it| (it.prefix, it.folded) = ("import/1000~0000000a/".into(), true)),
            "name like 'import/1000~%'",
        ),
        (filter(|it| it.until_ms = Some(middle)), &format!("{TIME} < {middle}")),
    ] {
        let from = format!("from handover.tasks where {condition}");
        let total = server.number(&format!("select count(*) {from}")).await as usize;
        for (order, sql) in
            [(Order::Name, "name"), (Order::Time, &format!("{TIME} desc, name desc"))]
        {
            (filter.order, filter.descending) = (order, order == Order::Time);
            let began = Instant::now();
            let listing = store.list(&filter).await.unwrap();
            println!("{condition}, by {order:?}: {:.1?}", began.elapsed());
            let sql = format!("select array(select name {from} order by {sql} limit 50)");
            let expected: Vec<String> = user.query_one(&sql, &[]).await.unwrap().get(0);
            assert_eq!(Vec::from_iter(listing.runs.iter().map(|it| it.name.as_str())), expected);
            let tolerance = if total > 10_000 { total / 2 } else { 0 };
            assert!(listing.total.abs_diff(total) <= tolerance, "{} of {total}", listing.total);
        }
        filter.limit = 0;
        assert_eq!(store.list(&filter).await.unwrap().total, total, "{condition}");
    }

    let waiting = async || -> usize {
        let counts = store.counts().await.unwrap();
        counts.iter().filter(|it| it.state == State::Waiting).map(|it| it.runs).sum()
    };
    let mut left = waiting().await + 1;
    server.execute("select handover.start('new', 'k')").await;
    until("expired counts are renewed", async || waiting().await == left).await;
    server.execute("update handover.counted set expires_at = 'infinity'").await;
    let mut batch = filter(|it| (it.states, it.limit) = (vec![State::Waiting], 2000));
    let began = Instant::now();
    loop {
        let applied = store.command_all(&batch, &CANCEL).await.unwrap();
        (left, batch.after) = (left - applied.changed, applied.last);
        if batch.after.is_none() {
            break;
        }
    }
    println!("cancelled in {:.1?}, {left} of them as descendants", began.elapsed());
    until("a command renews the counts", async || waiting().await == 0).await;
}

#[needs::postgres]
#[tokio::test]
async fn bulk_cancellation_skips_a_locked_run_and_leaves_many_descendants_to_polls() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    let fill = "select handover.start(i::text, 'k') from generate_series(1, 100) i;
        select handover.start(name || '~' || handover.tag(run) || '/c', 'k') from handover.tasks";
    server.execute(fill).await;
    user.batch_execute("begin; select handover.follow_up('7', 'k')").await.unwrap();
    let parents = filter(|it| (it.folded, it.limit) = (true, usize::MAX));
    let applied = store.command_all(&parents, &CANCEL).await.unwrap();
    assert_eq!((applied.changed, applied.locked, applied.last), (99, 1, None));
    store.poll("a", "", &room(0), &[]).await.unwrap();
    let open = "select count(*) from handover.tasks where stage <> 'cancelled'";
    assert_eq!(server.number(open).await, 2);
}
