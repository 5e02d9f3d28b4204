//! Users' transactions beside each other, at each isolation level.

use handover::store::{Action, Store};
use handover_postgres::Postgres;
use tokio_postgres::Client;

use crate::rights::documented_grants;
use crate::rows::taken;
use crate::sql::{error_of, room};
use crate::support::{Server, until};

const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Starts and claims a task, and returns the call that fences it.
async fn running(server: &Server, name: &str) -> String {
    server.execute(&format!("select handover.start('{name}', 'k', limit_max => 999)")).await;
    let claim = format!(
        r#"select w.epoch from handover.tasks t, handover.write_2('a', '{{claim}}', array[name], array[t.run], '{{1}}',
            '{{null}}', '{{null}}', '{{null}}', '{{null}}', '{{null}}', '{{"{{}}"}}', 0) w where name = '{name}'"#
    );
    format!("select handover.fence('{name}', {}, 'a')", server.number(&claim).await)
}

/// Begins a transaction, takes its snapshot, and runs the statements.
async fn begin(server: &Server, level: &str, statements: &str) -> Client {
    let client = server.client().await;
    let sql = format!(
        "begin isolation level {level}; set local lock_timeout = '30s'; select 1; {statements}"
    );
    client.batch_execute(&sql).await.unwrap();
    client
}

async fn refusal(client: &Client, sql: &str) -> String {
    error_of(client, sql).await.code().code().to_owned()
}

async fn poll(store: &Postgres) {
    store.poll("a", "", &room(0), &[]).await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn cancel_does_not_deadlock_with_a_fenced_step_that_needs_its_row() {
    let server = Server::new().await;
    let store = server.store().await;
    server.execute("create table orders (state text); insert into orders values ('new')").await;
    let step = begin(&server, LEVELS[0], &running(&server, "t").await).await;
    let request = begin(&server, LEVELS[0], "update orders set state = 'cancelled'").await;
    let cancel = async {
        let waits = "select count(*) from pg_locks where not granted";
        until("the step waits", async || server.number(waits).await > 0).await;
        let sql =
            "select handover.cancel('t'); select handover.start('t', 'k', again => true); commit";
        request.batch_execute(sql).await.unwrap();
    };
    let (refused, ()) =
        tokio::join!(refusal(&step, "update orders set state = 'paid'; commit"), cancel);
    assert_eq!(refused, "HO001");
    assert_eq!(server.number("select count(*) from orders where state = 'cancelled'").await, 1);
    assert_eq!(taken(&store, 9).await, ["t"], "the new run starts");
}

#[needs::postgres]
#[tokio::test]
async fn fenced_transaction_commits_only_if_the_cancel_beside_it_has_rolled_back() {
    let server = Server::new().await;
    let store = server.store().await;
    for level in LEVELS {
        for end in ["commit", "rollback", "select 'still open'"] {
            let name = format!("{level} {}", end.len());
            let step = begin(&server, level, &running(&server, &name).await).await;
            let request =
                begin(&server, level, &format!("select handover.cancel('{name}'); {end}")).await;
            poll(&store).await;
            match end {
                "rollback" => step.batch_execute("commit").await.unwrap(),
                _ => assert_eq!(refusal(&step, "commit").await, "HO001", "{level}, {end}"),
            }
            request.batch_execute("commit").await.unwrap();
        }
        // A step may cancel its own task, also beside another of its transactions.
        let fence = running(&server, level).await;
        let other = begin(&server, level, &fence).await;
        begin(&server, level, &format!("{fence}; select handover.cancel('{level}'); commit")).await;
        // Postgres itself refuses the second of two serializable transactions that have read the row.
        let code = if level == "serializable" { "40001" } else { "HO001" };
        assert_eq!(refusal(&other, "commit").await, code);
    }
    poll(&store).await;
    let left =
        "select (select count(*) from handover.fences) + (select count(*) from handover.chores)
        + (select count(*) from handover.tasks where has_open_fence)";
    assert_eq!(server.number(left).await, 0);
}

/// Prepares tasks whose names begin with `who`, and returns every kind of call for them.
async fn calls(server: &Server, who: &str) -> Vec<String> {
    let fence = running(server, &format!("{who} fenced")).await;
    running(server, &format!("{who} running")).await;
    running(server, &format!("{who} followed")).await;
    let prepare =
        "select handover.start('WHO queued', 'k'), handover.follow_up('WHO followed', 'k'),
        handover.signal('WHO ended', 's', kind => 'k'), handover.cancel('WHO ended');
        update handover.tasks set command = 'pause', paused = true, quarantine = 'why', error = 'why', state = 'state', deaths = 1
        where name = 'WHO followed'";
    server.execute(&prepare.replace("WHO", who)).await;
    let calls = [
        "start('WHO new', 'k')",
        "start('WHO limited', 'k', limit_max => 3)",
        "start('WHO running', 'k')",
        "start('WHO ended', 'k', again => true)",
        "follow_up('WHO running', 'k')",
        "follow_up('WHO queued', 'k')",
        "signal('WHO running', 's', key => '1')",
        "signal('WHO running', 's', key => '1')",
        "signal('WHO signalled', 's', kind => 'k')",
        "cancel('WHO followed')",
        "cancel('WHO queued')",
        "cancel('WHO unknown')",
    ];
    let calls = calls.map(|call| format!("select handover.{}", call.replace("WHO", who)));
    [fence].into_iter().chain(calls).collect()
}

/// All rows that belong to the tasks of `who`, without their names, ids and times.
async fn rows(server: &Server, who: &str) -> Vec<String> {
    let row =
        "replace(jsonb_object_agg(key, case when key ~ '(run|number|id|epoch|_at|_ms|_after)$'
        then to_jsonb(value <> 'null') else value end)::text, $1, '')";
    let of = |table| {
        format!(
            "select '{table}' || (select {row} from jsonb_each(to_jsonb(it))) from handover.{table} it
            where starts_with(name, $1) and run <> '00000000-0000-0000-0000-000000000000'"
        )
    };
    let sql =
        ["tasks", "follow_ups", "signals", "notices"].map(of).join(" union all ") + " order by 1";
    let rows = server.client().await.query(&sql, &[&who]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

#[needs::postgres]
#[tokio::test]
async fn calls_for_different_tasks_do_not_abort_each_other_and_do_the_same_at_each_level() {
    let server = Server::new().await;
    let store = server.store().await;
    let mut results = Vec::new();
    for level in LEVELS {
        let who = [format!("{level} a"), format!("{level} b")];
        let (mine, theirs) = (calls(&server, &who[0]).await, calls(&server, &who[1]).await);
        let (a, b) = (begin(&server, level, "").await, begin(&server, level, "").await);
        for (mine, theirs) in mine.iter().zip(&theirs) {
            a.batch_execute(mine).await.unwrap();
            b.batch_execute(theirs).await.unwrap();
        }
        a.batch_execute("commit").await.unwrap();
        b.batch_execute("commit").await.unwrap();
        store.poll("other", "", &room(0), &[]).await.unwrap();
        results.push(rows(&server, &who[0]).await);
    }
    assert_eq!(results[0], results[1]);
    assert_eq!(results[0], results[2]);
}

#[needs::postgres]
#[tokio::test]
async fn serializable_calls_of_the_documented_web_role_do_not_abort_each_other() {
    let server = Server::new().await;
    server.store().await;
    server.execute(&format!("create role web; {}", documented_grants("web"))).await;
    let signal =
        |name| format!("set local role web; select handover.signal('{name}', 's', kind => 'k')");
    let a = begin(&server, "serializable", &signal("a")).await;
    let b = begin(&server, "serializable", &signal("b")).await;
    a.batch_execute("commit").await.unwrap();
    b.batch_execute("commit").await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn cancel_of_a_parent_is_not_aborted_by_a_change_of_its_child() {
    let server = Server::new().await;
    let store = server.store().await;
    for level in LEVELS {
        let child = |key| {
            format!(
                "(select name || '~' || right(run::text, 8) || '/{key}' from handover.tasks where name = '{level}')"
            )
        };
        let (first, second) = (child(1), child(2));
        server.execute(&format!("select handover.start('{level}', 'k')")).await;
        server
            .execute(&format!("select handover.start({first}, 'k'), handover.start({second}, 'k')"))
            .await;
        let request = begin(&server, level, "").await;
        server.execute(&format!("select handover.cancel({first})")).await;
        request.batch_execute(&format!("select handover.cancel('{level}'); commit")).await.unwrap();
    }
    assert_eq!(taken(&store, 9).await, [""; 0]);
}

#[needs::postgres]
#[tokio::test]
async fn child_in_a_fenced_transaction_gets_the_cancel_of_its_parent() {
    let server = Server::new().await;
    let store = server.store().await;
    running(&server, "p").await;
    let tag =
        server.client().await.query_one("select handover.tag(run) from handover.tasks", &[]).await;
    let child = format!("p~{}/c", tag.unwrap().get::<_, &str>(0));
    let step = begin(&server, LEVELS[0], &running(&server, &child).await).await;
    server.execute("select handover.cancel('p')").await;
    let assigned = store.poll("a", "", &room(0), &[]).await.unwrap();
    let cancels = assigned.commands.iter().filter(|it| matches!(it.action, Action::Cancel { .. }));
    assert_eq!(Vec::from_iter(cancels.map(|it| it.name.as_str())), [child]);
    step.batch_execute("commit").await.unwrap();
}

#[needs::postgres]
#[tokio::test]
async fn serializable_sender_fills_an_inbox_exactly() {
    let server = Server::new().await;
    server.store().await;
    for (value, fit) in [("'1'", 1000), ("to_jsonb(repeat('x', 40000))", 104)] {
        let signal = format!("select handover.signal('t', 's', {value}, kind => 'k')");
        let fill = format!("{signal} from generate_series(1, {fit})");
        let sender = begin(&server, "serializable", &fill).await;
        sender
            .batch_execute(&format!("update handover.signals set is_consumed = true; {fill}"))
            .await
            .unwrap();
        assert_eq!(refusal(&sender, &signal).await, "HO006");
        sender.batch_execute("rollback").await.unwrap();
    }
}
