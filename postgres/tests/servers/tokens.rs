//! Fencing tokens rise, however the database is moved.

use handover::store::{GENERATION_SHIFT, Store};
use handover::tasks::Epoch;
use handover_postgres::Postgres;

use crate::connections::{disconnect, until_it_polls, url_of};
use crate::proxy::Proxy;
use crate::sql::{claim, epoch, room, write};
use crate::support::{Server, until};

/// Takes the task from the first session for the second.
async fn take(store: &Postgres, from: &str, to: &str) -> Epoch {
    epoch(write(store, to, claim(Some(from))).await)
}

/// A stopped primary, and its promoted standby, on which the session `b` has a token.
async fn failed_over() -> (Server, Server, Epoch) {
    let mut old = Server::new().await;
    take(&old.store().await, "", "a").await;
    let new = old.stale_standby().await;
    old.kill();
    new.execute("select pg_promote()").await;
    let token = take(&new.store().await, "a", "b").await;
    assert_eq!(token.0 >> GENERATION_SHIFT, 2);
    (old, new, token)
}

#[needs::postgres]
#[tokio::test]
async fn pg_upgrade_resets_the_timeline_but_not_the_tokens() {
    let (_, mut before, token) = failed_over().await;
    let proxy = Proxy::to(before.port).await;
    let store = Postgres::connect(&proxy.url).await.unwrap();
    let after = before.upgraded().await;
    proxy.lead_to(Some(after.port));
    assert!(take(&store, "b", "c").await > token);
}

#[needs::postgres]
#[tokio::test]
async fn rows_that_are_copied_without_their_sequence_raise_the_tokens() {
    let (_, source, token) = failed_over().await;
    let target = Server::unrelated().await;
    let store = target.store().await;
    take(&store, "", "x").await;
    target.execute("delete from handover.tasks").await;
    // Logical replication does the same.
    let dump = source.path("rows.sql").display().to_string();
    source.run("pg_dump", ["-a", "-t", "handover.tasks", "-f", &dump, &source.url()]);
    source.run("psql", ["-Xf", &dump, "-v", "ON_ERROR_STOP=1", &target.url()]);
    target.execute("select setval('handover.epochs', 1)").await;
    assert_eq!(write(&store, "c", claim(Some("b"))).await, handover::store::Answer::Busy);
    assert!(take(&store, "b", "c").await > token);
}

#[needs::postgres]
#[tokio::test]
async fn running_node_notices_the_restore_of_an_older_backup() {
    let server = Server::new().await;
    let store = server.store().await;
    take(&store, "", "a").await;
    take(&store, "a", "b").await;
    let token = take(&store, "b", "c").await;
    server.execute("delete from handover.tasks; select setval('handover.epochs', 1)").await;
    assert!(take(&store, "", "d").await > token);
}

#[needs::postgres]
#[tokio::test]
async fn old_primary_is_refused_by_running_and_by_new_nodes() {
    let (mut old, mut new, token) = failed_over().await;
    let url = url_of(&[old.port, new.port]);
    let running = Postgres::connect(&url).await.unwrap();
    old.start().await;
    disconnect(&new).await;
    let later = take(&running, "b", "c").await;
    assert!(later > token);
    assert!(take(&Postgres::connect(&url).await.unwrap(), "c", "d").await > later);

    new.kill();
    let refused = running.poll("c", "", &room(0), &[]).await.unwrap_err().to_string();
    assert!(
        refused.contains("old primary") && refused.contains("handover.restored()"),
        "{refused}"
    );
    old.execute("select handover.restored()").await;
    until_it_polls(&running).await;
    assert!(take(&running, "a", "e").await > later);
}

#[needs::postgres]
#[tokio::test]
async fn without_a_timeline_each_start_of_the_server_begins_a_generation() {
    let hidden = "revoke execute on function pg_current_wal_lsn() from public";
    let neon = "alter database postgres set neon.timeline_id = 'abc'";
    for (how, restarts_count) in
        [("", false), (hidden, true), (neon, true), ("select handover.ignore_timeline()", true)]
    {
        let mut server = Server::new().await;
        server.execute("create role shop login; grant create on database postgres to shop").await;
        let url = server.url().replace("postgres@", "shop@");
        let store = Postgres::connect(&url).await.unwrap();
        server.execute(how).await;
        let before = take(&store, "", "a").await;
        server.kill();
        server.start().await;
        let after = take(&Postgres::connect(&url).await.unwrap(), "a", "b").await;
        let generations = (after.0 >> GENERATION_SHIFT) - (before.0 >> GENERATION_SHIFT);
        assert_eq!(generations, u64::from(restarts_count), "{how}");
    }
}

#[needs::postgres]
#[tokio::test]
async fn node_leaves_an_old_primary_that_keeps_answering() {
    let old = Server::new().await;
    take(&old.store().await, "", "a").await;
    let new = old.stale_standby().await;
    let store = Postgres::connect(&url_of(&[old.port, new.port])).await.unwrap();
    let before = take(&store, "a", "b").await;
    new.execute("select pg_promote()").await;
    let has_moved =
        async || store.poll("b", "", &room(0), &[]).await.is_ok_and(|it| it.generation > 1);
    until("the node polls the new primary", has_moved).await;
    assert!(take(&store, "a", "c").await > before);
    assert_eq!(new.number("select count(*) from handover.tasks where owner = 'c'").await, 1);
}

#[needs::postgres]
#[tokio::test]
async fn move_without_the_sequence_raises_the_tokens_although_all_rows_have_expired() {
    let server = Server::new().await;
    let token = take(&server.store().await, "", "a").await;
    server.execute("truncate handover.tasks; alter sequence handover.epochs restart").await;
    assert!(take(&server.store().await, "", "b").await > token);
}

#[needs::postgres]
#[tokio::test]
async fn node_does_not_return_to_the_source_of_a_dump() {
    let (mut old, new) = (Server::new().await, Server::unrelated().await);
    take(&old.store().await, "", "a").await;
    let dump = old.path("all.sql").display().to_string();
    old.run("pg_dump", ["-f", &dump, &old.url()]);
    old.run("psql", ["-Xf", &dump, "-v", "ON_ERROR_STOP=1", &new.url()]);
    old.kill();
    let url = url_of(&[old.port, new.port]);
    let token = take(&Postgres::connect(&url).await.unwrap(), "a", "b").await;
    old.start().await;
    assert!(take(&Postgres::connect(&url).await.unwrap(), "b", "c").await > token);
}

#[needs::postgres]
#[tokio::test]
async fn last_good_host_comes_first_among_equal_generations() {
    let (mut first, second) = (Server::new().await, Server::unrelated().await);
    first.store().await;
    first.kill();
    let store = Postgres::connect(&url_of(&[first.port, second.port])).await.unwrap();
    let token = take(&store, "", "a").await;
    first.start().await;
    // The node compares all hosts every 10 s, and finds that the first host works again.
    tokio::time::sleep(std::time::Duration::from_secs(11)).await;
    disconnect(&second).await;
    assert!(take(&store, "a", "b").await > token);
}
