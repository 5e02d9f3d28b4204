//! Pauses and rates, with large backlogs and several sessions.

use std::time::Duration;

use futures_util::future::join_all;
use handover::controls::{Rate, Target};
use handover::store::{ControlChange, Filter, Poll, Store};
use handover::tasks::Name;
use tokio::time::{Instant, sleep};

use crate::rows::{rows_read, taken};
use crate::sql::room;
use crate::support::{Server, until};

const POLL: &str = "select from handover.poll_3('a', true, '{}', false, 9, '{k}', '{9}', null, null, 3, 0, null, null)";

fn key() -> Name {
    Name::new("key").unwrap()
}

fn pause(target: Target) -> ControlChange {
    ControlChange::Pause(target, "down\0".into())
}

async fn enqueue_with_key(server: &Server, runs: usize) {
    let sql = format!(
        "select handover.start(i::text, 'k', limit_key => 'key') from generate_series(1, {runs}) i"
    );
    server.execute(&sql).await;
}

#[needs::postgres]
#[tokio::test]
async fn backlog_of_a_paused_or_rated_key_is_not_read_by_polls() {
    let server = Server::new().await;
    let store = server.store().await;
    enqueue_with_key(&server, 5000).await;
    for _ in 0..4 {
        store.poll("full", "", &Poll { beat: true, ..room(0) }, &[]).await.unwrap();
        assert_eq!(taken(&store, 256).await.len(), 256);
    }
    assert!(
        server.number("select count(*) from handover.tasks where stage = 'ready'").await <= 500
    );
    store.control(&pause(Target::Key(key()))).await.unwrap();
    server.execute("select handover.start('other', 'k')").await;
    assert_eq!(taken(&store, 1).await, ["other"]);
    until("polls rest", async || store.poll("a", "", &room(9), &[]).await.unwrap().next.is_none())
        .await;
    server.execute("vacuum handover.tasks").await;
    assert!(rows_read(&server, POLL).await < 100);

    store.control(&ControlChange::SetRate(key(), Some(Rate::per_minute(1)))).await.unwrap();
    store.control(&ControlChange::Resume(Target::Key(key()))).await.unwrap();
    assert!(rows_read(&server, POLL).await < 100);
    assert_eq!(taken(&store, 9).await, ["1025"]);
    store.control(&ControlChange::SetRate(key(), None)).await.unwrap();
    assert_eq!(taken(&store, 256).await.len(), 256);
    assert_eq!(server.number("select count(*) from handover.start_turns").await, 0);
}

#[needs::postgres]
#[tokio::test]
async fn three_sessions_share_a_start_rate_without_a_burst_after_being_full() {
    let server = Server::new().await;
    let stores = join_all((0..3).map(|_| server.store())).await;
    enqueue_with_key(&server, 1000).await;
    stores[0].control(&ControlChange::SetRate(key(), Some(Rate::per_second(10)))).await.unwrap();
    // The server records the turns, because a busy machine delays the answers unevenly.
    let record = "create table turns (us bigint, late_us bigint);
        create function record_turn() returns trigger language plpgsql as
            'begin insert into turns values (new.last_us, handover.now_us() - new.last_us); return null; end';
        create trigger record after insert or update of last_us on handover.start_turns for each row execute function record_turn()";
    server.execute(record).await;
    let sessions = stores.iter().zip(["a", "b", "c"]).map(async |(store, me)| {
        let (began, mut polls) = (Instant::now(), 0);
        while began.elapsed().as_secs() < 5 {
            let is_full = began.elapsed().as_secs() == 1;
            let poll = Poll { beat: is_full, ..room(if is_full { 0 } else { 9 }) };
            let next = store.poll(me, "", &poll, &[]).await.unwrap().next;
            sleep(next.unwrap_or(Duration::from_millis(400))).await;
            polls += 1;
        }
        assert!(polls < 150, "{polls} polls");
    });
    join_all(sessions).await;
    let rows = server.client().await.query("select us, late_us from turns order by 1", &[]).await;
    let (turns, late): (Vec<i64>, Vec<i64>) =
        rows.unwrap().iter().map(|row| (row.get::<_, i64>(0), row.get::<_, i64>(1))).unzip();
    let started = server.number("select count(keeper) from handover.tasks").await;
    assert_eq!(started, turns.len() as i64);
    let mut gaps: Vec<_> = turns.windows(2).map(|pair| pair[1] - pair[0]).collect();
    gaps.sort_unstable();
    assert_eq!((gaps[0], gaps[gaps.len() / 2]), (100_000, 100_000), "{gaps:?}");
    assert!(gaps[gaps.len() - 1] > 500_000, "missed turns are lost: {gaps:?}");
    assert!(late.iter().all(|late| *late >= 0), "{late:?}");
}

#[needs::postgres]
#[tokio::test]
async fn permits_and_controls_do_not_wait_behind_a_listing() {
    let server = Server::new().await;
    let (store, user, all) = (server.store().await, server.client().await, Filter::default());
    let ask = async || {
        store.reserve(&key(), Rate::per_second(10), 1).await.unwrap();
        store.controls().await.unwrap();
    };
    ask().await;
    user.batch_execute("begin; lock handover.tasks").await.unwrap();
    tokio::select! {
        biased;
        listed = store.list(&all) => panic!("{listed:?}"),
        () = ask() => {}
    }
}

#[needs::postgres]
#[tokio::test]
async fn controls_and_turns_are_bounded() {
    let server = Server::new().await;
    let store = server.store().await;
    let fill = "insert into handover.controls select 'paused_key', i, '', null, 0 from generate_series(1, 1000) i;
        insert into handover.call_turns select i, 0, '2000-01-01Z' from generate_series(1, 9) i";
    server.execute(fill).await;
    store.control(&pause(Target::key("7").unwrap())).await.unwrap();
    let refused = store.control(&pause(Target::Key(key()))).await.unwrap_err().to_string();
    assert!(refused.contains("remove some"), "{refused}");
    store.reserve(&key(), Rate::per_second(1), 1).await.unwrap();
    assert_eq!(server.number("select count(*) from handover.call_turns").await, 1);
}

#[needs::postgres]
#[tokio::test]
async fn the_last_ended_pauses_are_kept_beside_the_limit() {
    let server = Server::new().await;
    let (store, kind) = (server.store().await, handover::tasks::Kind::new("k").unwrap());
    let fill = "insert into handover.controls select 'ended/paused_key/' || i, 'old', i + 1, null, i from generate_series(1, 1000) i";
    server.execute(fill).await;
    store.control(&pause(Target::Key(key()))).await.unwrap();
    server
        .execute("update handover.controls set since_ms = since_ms - 60000 where name = 'key'")
        .await;
    store.control(&ControlChange::Resume(Target::Key(key()))).await.unwrap();
    store.control(&pause(Target::Key(key()))).await.unwrap();

    let (_, controls) = store.controls().await.unwrap();
    let so_far = (0, controls.paused_keys[&key()].since_unix_ms);
    assert!(controls.paused_for(&kind, Some(&key()), so_far) >= Duration::from_secs(60));
    assert_eq!(controls.paused_for(&kind, None, so_far), Duration::ZERO);
    assert_eq!(server.number("select count(*) from handover.controls").await, 1001);
}

#[needs::postgres]
#[tokio::test]
async fn a_row_counts_its_pauses_since_its_first_claim() {
    let server = Server::new().await;
    let store = server.store().await;
    server.execute("select handover.start('queued', 'k'), handover.start('claimed', 'k')").await;
    server
        .execute("update handover.tasks set stage = 'started', owner = 'a' where name = 'claimed'")
        .await;
    for (command, second) in
        [("pause", 0), ("pause", 1), ("resume", 3), ("resume", 10), ("pause", 20), ("resume", 24)]
    {
        let version = (1u64 << 50) + second * 1_000_000;
        let sql = format!(
            "select handover.record_commands('{command}', '{{queued,claimed}}', {version}, null, 1)"
        );
        server.execute(&sql).await;
    }
    for (name, seconds) in [("queued", 0), ("claimed", 7)] {
        let row = store.describe(&Name::new(name).unwrap()).await.unwrap().unwrap();
        assert_eq!(row.paused_for, Duration::from_secs(seconds));
    }
}
