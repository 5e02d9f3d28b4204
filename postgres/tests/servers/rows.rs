//! The store beside users' transactions, and in large tables.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use handover::store::{
    Action, Answer, Change, Checkpoint, Command, End, Enqueue, Filter, Held, MemoryStore, Poll,
    Sleep, State, Store, Work, Write,
};
use handover::tasks::{Kind, Name};
use handover_postgres::Postgres;
use uuid::Uuid;

use crate::sql::{claim, epoch, room, write};
use crate::support::{Server, until};

fn finish(held: Held) -> Change {
    let (end, retention) = (End::Finished(Vec::new().into()), Duration::from_secs(3600));
    Change::End { held: Some(held), end, checkpoint: None, retention }
}

async fn hold(store: &Postgres) -> Held {
    Held { lease: 1, epoch: epoch(write(store, "a", claim(None)).await) }
}

pub(crate) async fn taken(store: &Postgres, most: usize) -> Vec<String> {
    let runs = store.poll("a", "", &room(most), &[]).await.unwrap().runs;
    runs.iter().map(|(name, ..)| name.to_string()).collect()
}

/// The rows and index entries of `handover.tasks` that a statement reads.
pub(crate) async fn rows_read(server: &Server, sql: &str) -> i64 {
    let user = server.client().await;
    user.batch_execute(&format!("begin; {sql}")).await.unwrap();
    let read = "select sum(pg_stat_get_xact_tuples_returned(oid))::bigint from pg_class
        where relnamespace = 'handover'::regnamespace and relname like 'tasks%'";
    let read = user.query_one(read, &[]).await.unwrap().get(0);
    user.batch_execute("rollback").await.unwrap();
    read
}

#[needs::postgres]
#[tokio::test]
async fn run_that_was_locked_when_its_keeper_gave_it_back_is_assigned_at_a_later_heartbeat() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    server.execute("select handover.start('t', 'k'), handover.start('u', 'k')").await;
    assert_eq!(taken(&store, 9).await, ["t", "u"]);
    let poll = async |again| {
        let assigned =
            store.poll("a", "", &Poll { again, beat: true, ..room(9) }, &[]).await.unwrap();
        assigned.runs.iter().map(|(name, ..)| name.to_string()).collect::<Vec<_>>()
    };
    user.batch_execute("begin; select from handover.tasks where name = 't' for update")
        .await
        .unwrap();
    assert_eq!(poll(true).await, ["u"]);
    assert_eq!(poll(false).await, [""; 0]);
    user.batch_execute("commit").await.unwrap();
    assert_eq!(poll(false).await, ["t"]);
    assert_eq!(server.number("select count(*) from handover.notices").await, 0);
}

#[needs::postgres]
#[tokio::test]
async fn cancellation_skips_a_locked_child_and_a_later_poll_ends_it() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    hold(&store).await;
    server
        .execute("select handover.start('t~ffffffff/' || i, 'c') from generate_series(1, 6000) i")
        .await;
    user.batch_execute(
        "begin; select from handover.tasks where name = 't~ffffffff/1' for key share",
    )
    .await
    .unwrap();
    let cancel = Action::Cancel { retention: Duration::from_secs(3600) };
    store.apply("b", &[Command::new(Name::new("t").unwrap(), Uuid::max(), cancel)]).await.unwrap();
    let open = "select count(*) from handover.tasks where kind = 'c' and stage <> 'cancelled'";
    while store.poll("a", "", &room(0), &[]).await.unwrap().next == Some(Duration::ZERO) {}
    assert_eq!(server.number(open).await, 1);
    user.batch_execute("commit").await.unwrap();
    store.poll("a", "", &room(0), &[]).await.unwrap();
    assert_eq!(server.number(open).await, 0);
    assert_eq!(server.number("select count(*) from handover.chores").await, 0);
}

#[needs::postgres]
#[tokio::test]
async fn cancellation_in_sql_reaches_a_sleeper_and_its_children_without_a_node() {
    let server = Server::new().await;
    let store = server.store().await;
    let checkpoint = Checkpoint { seq: 1, bytes: Vec::new().into() };
    let sleep = Action::Sleep(Sleep::new(hold(&store).await, checkpoint, Duration::MAX));
    store.apply("a", &[Command::new(Name::new("t").unwrap(), Uuid::max(), sleep)]).await.unwrap();
    server
        .execute("select handover.start('t~ffffffff/' || i, 'k') from generate_series(1, 300) i")
        .await;
    assert_eq!(taken(&store, 2).await.len(), 2);
    server.execute("select handover.cancel('t')").await;
    assert_eq!(
        server.number("select count(*) from handover.tasks where stage = 'cancelled'").await,
        301
    );
    assert_eq!(store.poll("a", "", &room(0), &[]).await.unwrap().cancelled.len(), 2);
}

#[needs::postgres]
#[tokio::test]
async fn review_recovers_a_sleeper_that_a_delayed_claim_has_taken() {
    for claimant in ["a", "standby"] {
        let server = Server::new().await;
        let store = server.store().await;
        let checkpoint = Checkpoint { seq: 1, bytes: Vec::new().into() };
        let sleep = Action::Sleep(Sleep::new(hold(&store).await, checkpoint, Duration::MAX));
        let command = Command::new(Name::new("t").unwrap(), Uuid::max(), sleep);
        store.apply("a", &[command]).await.unwrap();
        write(&store, claimant, claim(None)).await;
        let review = Poll { beat: true, again: true, ..room(9) };
        assert_eq!(store.poll(claimant, "", &review, &[]).await.unwrap().runs.len(), 1);
    }
}

/// Another session has run the task meanwhile. The first copy knows nothing of that state.
#[needs::postgres]
#[tokio::test]
async fn delayed_claim_does_not_renew_the_right_of_a_replaced_copy() {
    let server = Server::new().await;
    let (postgres, memory) = (server.store().await, MemoryStore::default());
    for store in [&postgres as &dyn Store, &memory] {
        let name = Name::new("t").unwrap();
        let send = async |session, change| {
            let write = Write { name: name.clone(), run: Uuid::max(), change };
            store.write(session, "", &[write]).await.unwrap().answers.remove(0)
        };
        let state = |text: &'static str| Checkpoint { seq: 1, bytes: text.into() };
        let replaced = Held { lease: 1, epoch: epoch(send("a", claim(None)).await) };
        let held = Held { lease: 1, epoch: epoch(send("b", claim(Some("a"))).await) };
        let sleep = Action::Sleep(Sleep::new(held, state("acknowledged"), Duration::MAX));
        let command = Command::new(name.clone(), Uuid::max(), sleep);
        store.apply("b", &[command]).await.unwrap();
        send("a", claim(None)).await;

        let keep = Change::Keep { held: replaced, checkpoint: Some(state("old")), release: false };
        for change in [keep, finish(replaced)] {
            assert_eq!(send("a", change).await, Answer::HeldBy("a".into()));
        }
        let answer = send("b", claim(None)).await;
        assert!(matches!(answer, Answer::HoldsFrom(_, it) if it == Some(state("acknowledged"))));
    }
}

#[needs::postgres]
#[tokio::test]
async fn review_recovers_a_retried_run_that_a_delayed_claim_has_taken() {
    let server = Server::new().await;
    let store = server.store().await;
    let (held, end) = (Some(hold(&store).await), End::Failed("a bug".into()));
    let retention = Duration::from_secs(60);
    write(&store, "a", Change::End { held, end, checkpoint: None, retention }).await;
    let retry = Command::new(Name::new("t").unwrap(), Uuid::max(), Action::Retry);
    store.apply("b", &[retry]).await.unwrap();
    write(&store, "a", claim(None)).await;
    let review = Poll { beat: true, again: true, ..room(9) };
    assert_eq!(store.poll("a", "", &review, &[]).await.unwrap().runs.len(), 1);
}

#[needs::postgres]
#[tokio::test]
async fn follow_up_in_an_open_transaction_starts_only_after_the_commit() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    let held = hold(&store).await;
    server.execute("select handover.start('waiting', 'k')").await;
    let open = "begin; select handover.follow_up('t', 'k'), handover.follow_up('waiting', 'k')";
    user.batch_execute(open).await.unwrap();
    assert!(matches!(write(&store, "a", finish(held)).await, Answer::Ended(..)));
    assert_eq!(taken(&store, 9).await, [""; 0]);
    user.batch_execute("commit").await.unwrap();
    assert_eq!(taken(&store, 9).await, ["waiting", "t"]);
}

#[needs::postgres]
#[tokio::test]
async fn mixed_batch_is_answered_in_order_within_two_transaction_ids() {
    let server = Server::new().await;
    let store = server.store().await;
    let held = hold(&store).await;
    let kind = Kind::new("k").unwrap();
    let work = Work { kind: kind.clone(), args: Vec::new().into(), nodes: Vec::new().into() };
    let of =
        |name: String, change| Write { name: Name::new(name).unwrap(), run: Uuid::max(), change };
    let mut writes = vec![of("t".into(), finish(held)), of("claimed".into(), claim(None))];
    let enqueue = Change::Enqueue(work, Enqueue::default());
    writes.extend((0..100).map(|number| of(number.to_string(), enqueue.clone())));
    writes.extend((0..100).map(|number| of(format!("0~ffffffff/{number}"), enqueue.clone())));
    writes.push(of("unknown".into(), Change::Pause));
    let answers = store.write("a", "", &writes).await.unwrap().answers;
    assert!(matches!(
        answers[..],
        [Answer::Ended(..), Answer::HoldsFrom(..), .., Answer::OtherRun]
    ));
    assert_eq!(answers[2..202], vec![Answer::Run(Uuid::max(), kind); 200]);
    assert_eq!(server.number("select count(distinct xmin::text) from handover.tasks").await, 2);
}

#[needs::postgres]
#[tokio::test]
async fn skipped_notification_makes_the_next_poll_ask_for_another() {
    let server = Server::new().await;
    server.store().await;
    let sql =
        "select handover.notify(), handover.notify(), coalesce(handover.until_skipped_work(), -1)";
    let user = server.client().await;
    // A busy machine may stall between the calls.
    until("a poll is due", async || {
        (0..20).contains(&user.query_one(sql, &[]).await.unwrap().get::<_, i64>(2))
    })
    .await;
}

#[needs::postgres]
#[tokio::test]
async fn encoded_size_of_json_is_that_of_its_arguments() {
    let server = Server::new().await;
    let store = server.store().await;
    let json = r#"{"a": [0.5, 1.0, 1e3, 1e30, -33, 200, 70000, -5000000000, null, true], "ü": {"b": [[], {}]}}"#;
    let args = format!(
        "'{json}'::jsonb || jsonb_build_object('c', repeat('x', 300), 'd', array_fill(1, '{{20}}'))"
    );
    server.execute(&format!("select handover.start('t', 'k', {args})")).await;
    let record = store.read(&Name::new("t").unwrap()).await.unwrap().unwrap();
    let size = server.number("select handover.encoded_size(args_json) from handover.tasks").await;
    // The mark of JSON widens the first header.
    assert_eq!(size + 4, record.work.args.len() as i64);
}

/// `ROWS=2000000` with `--nocapture` prints the times for a million of each.
#[needs::postgres]
#[tokio::test]
async fn sleepers_and_ended_runs_are_not_read_by_polls_or_repeated_counts() {
    let server = Server::new().await;
    let store = server.store().await;
    let rows: usize = std::env::var("ROWS").map_or(40_000, |it| it.parse().unwrap());
    let fill = format!(
        "set session_replication_role = replica;
        insert into handover.tasks (name, run, kind, stage, wake_at, delete_after)
        select i, gen_random_uuid(), 'k', case i % 2 when 0 then 'started' else 'finished' end,
            case i % 2 when 0 then now() + '1 day' end, case i % 2 when 1 then now() + '1 day' end
        from generate_series(1, {rows}) i;
        update handover.tasks set wake_at = now() where name = '8'; analyze handover.tasks"
    );
    server.execute(&fill).await;
    let poll = "select from handover.poll_3('a', true, '{gone}', true, 9, '{k}', '{9}', null, null, 3, 0, null, null)";
    assert!(rows_read(&server, poll).await < 100);
    assert_eq!(taken(&store, 9).await, ["8"]);

    assert_eq!(store.counts().await.unwrap().len(), 2);
    let fail = "update handover.counted set expires_at = 'infinity';
        update handover.tasks set stage = 'failed', error = 'no' where name = '9';
        select handover.start('last', 'rare')";
    server.execute(fail).await;
    assert!(rows_read(&server, "select from handover.counts_3()").await < 100);
    assert!(store.counts().await.unwrap().iter().any(|count| count.state == State::Failed));
    for (state, kind, with_note, total) in [
        (State::Failed, "k", false, 1),
        (State::Waiting, "k", false, rows / 2 - 1),
        (State::Waiting, "k", true, 0),
        (State::Waiting, "rare", false, 1),
        (State::Finished, "k", false, rows / 2),
    ] {
        let (mut filter, began) = (Filter::default(), Instant::now());
        (filter.states, filter.kinds) = (vec![state], vec![Kind::new(kind).unwrap()]);
        (filter.with_note, filter.limit) = (with_note, 1);
        let listing = store.list(&filter).await.unwrap();
        assert_eq!((listing.runs.len(), listing.total), (total.min(1), total));
        println!("{filter:?}: {:.1?}", began.elapsed());
    }
}

#[needs::postgres]
#[tokio::test]
async fn follow_ups_that_wait_for_a_cancel_do_not_deadlock() {
    let server = Server::new().await;
    let (store, canceller) = (server.store().await, server.client().await);
    let users = join_all((0..3).map(|_| server.client())).await;
    let follow_up = "select handover.follow_up('t', 'k')";
    server.execute(follow_up).await;
    for _ in 0..10 {
        canceller.batch_execute("begin; select handover.cancel('t')").await.unwrap();
        let commit = async {
            let waiting = "select count(*) from pg_stat_activity where wait_event_type = 'Lock'";
            until("all wait", async || server.number(waiting).await == 3).await;
            canceller.batch_execute("commit").await.unwrap();
        };
        let calls = users.iter().map(async |user| user.batch_execute(follow_up).await.unwrap());
        tokio::join!(join_all(calls), commit);
        store.poll("a", "", &room(0), &[]).await.unwrap();
        let ready = "select count(*) from handover.tasks where stage = 'ready'";
        assert_eq!(server.number(ready).await, 1);
    }
}

#[needs::postgres]
#[tokio::test]
async fn start_that_loses_to_a_retry_keeps_the_follow_up() {
    let server = Server::new().await;
    let (store, retrier, user) =
        (server.store().await, server.client().await, server.client().await);
    hold(&store).await;
    let fail = "select handover.follow_up('t', 'k');
        update handover.tasks set stage = 'failed', error = 'no', delete_after = now() + interval '1 h'";
    server.execute(fail).await;
    let retry =
        "begin; update handover.tasks set stage = 'started', error = null, delete_after = null";
    retrier.batch_execute(retry).await.unwrap();
    let commit = async {
        let waiting = "select count(*) from pg_stat_activity where wait_event_type = 'Lock'";
        until("the start waits", async || server.number(waiting).await == 1).await;
        retrier.batch_execute("commit").await.unwrap();
    };
    tokio::join!(user.batch_execute("select handover.start('t', 'k', again => true)"), commit)
        .0
        .unwrap();
    assert_eq!(server.number("select count(*) from handover.follow_ups").await, 1);
}

/// Runs each assigned task as a node does. A task without a parent enqueues two children.
async fn work(store: &Postgres, me: &str, server: &Server) {
    let poll = Poll { beat: true, again: true, ..room(4) };
    let runs = store.poll(me, "", &poll, &[]).await.unwrap().runs;
    let started =
        "select count(*) from handover.tasks where stage = 'started' and limit_key = 'key'";
    assert!(runs.is_empty() || server.number(started).await <= 3, "the limit is exceeded");
    for (name, run, work) in runs {
        let send = async |name: &Name, run, change: Change| loop {
            let write = Write { name: name.clone(), run, change: change.clone() };
            match store.write(me, "", &[write]).await.unwrap().answers.remove(0) {
                Answer::Busy => tokio::time::sleep(Duration::from_millis(2)).await,
                answer => return answer,
            }
        };
        let Answer::HoldsFrom(epoch, _) = send(&name, run, claim(None)).await else { continue };
        for key in (0..2).filter(|_| !name.as_str().contains('~')) {
            let child = Name::new(format!("{name}~{:08x}/{key}", run.as_u128() as u32)).unwrap();
            send(&child, Uuid::now_v7(), Change::Enqueue(work.clone(), Enqueue::default())).await;
        }
        send(&name, run, finish(Held { lease: 1, epoch })).await;
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_follow_ups_and_cancellations_strand_no_run_and_keep_the_limit() {
    let server = Server::new().await;
    let stores = join_all((0..3).map(|_| server.store())).await;
    let users_left = AtomicUsize::new(3);
    let users = (0..3).map(async |user| {
        let client = server.client().await;
        for turn in 0..100 {
            let name = (turn * 7 + user) % 8;
            let call = match turn % 5 {
                0 => format!("cancel('{name}')"),
                _ => format!("follow_up('{name}', 'k', limit_key => 'key', limit_max => 3)"),
            };
            let end = if turn % 7 == 0 { "rollback" } else { "commit" };
            let sql = format!("begin; select handover.{call}; select pg_sleep(0.01); {end}");
            client.batch_execute(&sql).await.unwrap();
        }
        users_left.fetch_sub(1, Ordering::Relaxed);
    });
    let open = "select (select count(*) from handover.tasks where delete_after is null)
        + (select count(*) from handover.follow_ups) + (select count(*) from handover.chores)";
    let nodes = stores.iter().zip(["a", "b", "c"]).map(async |(store, me)| {
        until("all runs end", async || {
            work(store, me, &server).await;
            users_left.load(Ordering::Relaxed) == 0 && server.number(open).await == 0
        })
        .await;
    });
    tokio::join!(join_all(users), join_all(nodes));
}

#[needs::postgres]
#[tokio::test]
async fn run_behind_many_blocked_keys_is_assigned_by_the_first_poll() {
    let server = Server::new().await;
    let store = server.store().await;
    let fill = "select handover.start('t/' || i, 'k', limit_key => 'k' || i % 100, limit_max => 1)
        from generate_series(1, 5000) i; select handover.start('small', 'k', limit_max => 1)";
    server.execute(fill).await;
    let names = taken(&store, 256).await;
    assert_eq!((names.len(), names[100].as_str()), (101, "small"));
}

#[needs::postgres]
#[tokio::test]
async fn every_run_is_assigned_beside_an_old_snapshot() {
    let server = Server::new().await;
    let (store, user) = (server.store().await, server.client().await);
    user.batch_execute("begin isolation level repeatable read; select 1").await.unwrap();
    server.execute("select handover.start(i::text, 'k') from generate_series(1, 8000) i").await;
    let (mut left, mut is_urgent_started) = (8001, false);
    while left > 0 {
        let polled = store.poll("a", "", &Poll { beat: true, ..room(250) }, &[]).await.unwrap();
        assert!(!polled.runs.is_empty() || polled.next.is_some(), "{left} runs are stranded");
        left -= polled.runs.len();
        if left < 1000 && !std::mem::replace(&mut is_urgent_started, true) {
            server.execute("select handover.start('urgent', 'k', priority => 1)").await;
        }
    }
    let from_floor = "select from handover.poll_3('a', true, '{}', false, 9, '{k}', '{9}', '{0}', '{7990}', 3, 0, null, null)";
    assert!(rows_read(&server, from_floor).await < 100);
}
