//! Roles with few rights: those that the manual describes, and those that a migration must keep working.

use handover::store::conformance;
use handover_postgres::{Error, MIGRATIONS, Postgres};

use crate::support::{Server, connect};

const HARDENED: &str = "alter default privileges revoke execute on functions from public;";
const START: &str = "select handover.start('new', 'k'), handover.start('new', 'k'),
    handover.start('limited', 'k', limit_max => 3), handover.start('later', 'k', not_before => '3000-01-01Z')";
const AGAIN: &str = "select handover.start('ended', 'k', again => true)";
const CANCEL: &str = "select handover.cancel('held')";
const FENCE: &str =
    "select handover.fence('held', epoch, 'a') from handover.tasks where name = 'held'";
const POLL: &str = "select from handover.poll_3('a', true, '{}', true, 9, '{k}', '{9}', null, null, 3, 0, null, null)";
const FILL: &str = r#"select handover.start('ended', 'k'), handover.cancel('ended'), handover.start('held', 'k', limit_max => 9);
    select from handover.tasks, handover.write_2('a', '{claim}', '{held}', array[run], '{1}', '{null}', '{null}', '{null}',
        '{null}', '{null}', '{"{}"}', 0) where name = 'held'"#;

/// Roles that work with version 1: the name, the rights to tables, the functions, and the call.
const ROLES: [(&str, &[&str], &str, &str); 7] = [
    ("starts", &["select, insert on handover.tasks"], "start check_name make_1", START),
    (
        "starts_by_column",
        &[
            "select (name, run, kind, delete_after) on handover.tasks",
            "insert (name, run, kind, args, args_json, nodes, keeper, stage, priority, not_before, limit_key, limit_max) on handover.tasks",
        ],
        "start check_name make_1",
        START,
    ),
    ("restarts", &["select, insert, delete on handover.tasks"], "start check_name make_1", AGAIN),
    (
        "cancels",
        &["select, update on handover.tasks", "insert on handover.freed"],
        "cancel end_1",
        CANCEL,
    ),
    (
        "fences",
        &["select, update (priority) on handover.tasks", "select on handover.meta"],
        "fence generation",
        FENCE,
    ),
    (
        "polls",
        &[
            "select, insert, update, delete on all tables in schema handover",
            "usage on handover.epochs",
        ],
        "poll_1 take_1 generation",
        POLL,
    ),
    ("reads", &["select on all tables in schema handover"], "", "select from handover.tasks"),
];

/// The statements in the manual that give this role its rights.
pub(crate) fn documented_grants(role: &str) -> String {
    let manual = include_str!("../../../docs/operations/postgres.md");
    let end = format!(" to {role};");
    manual.lines().filter(|line| line.starts_with("grant ") && line.ends_with(&end)).collect()
}

fn url(server: &Server, role: &str) -> String {
    server.url().replace("postgres@", &format!("{role}@"))
}

/// Makes a call with all its deferred triggers, and rolls it back.
async fn attempt(server: &Server, role: &str, level: &str, call: &str) -> Result<(), Error> {
    let sql =
        format!("begin isolation level {level}; {call}; set constraints all immediate; rollback");
    Ok(connect(&url(server, role)).await?.batch_execute(&sql).await?)
}

async fn assert_roles_work(server: &Server, except: &[&str], when: &str) {
    for (role, _, _, call) in ROLES.into_iter().filter(|it| !except.contains(&it.0)) {
        for level in ["read committed", "serializable"] {
            let result = attempt(server, role, level, call).await;
            result.unwrap_or_else(|error| panic!("{role}, {level}, {when}: {error}"));
        }
    }
}

#[needs::postgres]
#[tokio::test]
async fn roles_of_version_1_keep_working_and_gain_no_other_call() {
    for defaults in ["", HARDENED] {
        let server = Server::new().await;
        let fill = FILL.replace("write_2", "write_1").replace(", 0) where", ") where");
        server.execute(&format!("{defaults} {}; {fill}", MIGRATIONS[0])).await;
        for (role, tables, functions, _) in ROLES {
            let functions =
                functions.split_whitespace().map(|it| format!("execute on function handover.{it}"));
            let rights = tables.iter().map(ToString::to_string).chain(functions);
            let grants: String = rights.map(|right| format!("grant {right} to {role};")).collect();
            let usage = format!("grant usage on schema handover to {role}");
            server.execute(&format!("create role {role} login; {usage}; {grants}")).await;
        }
        // Version 1 lacks the function that today's nodes poll with.
        assert_roles_work(&server, &["polls"], "before the migration").await;
        server.store().await;
        assert_roles_work(&server, &[], "after the migration").await;
        for (role, call) in [
            ("starts", CANCEL),
            ("starts", AGAIN),
            ("starts_by_column", "select args from handover.tasks"),
            ("fences", CANCEL),
            ("reads", START),
        ] {
            let refused = attempt(&server, role, "read committed", call).await.unwrap_err();
            assert!(refused.to_string().contains("permission denied"), "{role}: {refused}");
        }
        let public = "select count(*) from pg_proc
            where pronamespace = 'handover'::regnamespace and has_function_privilege('reads', oid, 'execute')";
        assert_eq!(server.number(public).await == 0, defaults == HARDENED);
    }
}

#[needs::postgres]
#[tokio::test]
async fn documented_roles_keep_working_where_public_may_not_execute_functions() {
    for version in 1..MIGRATIONS.len() {
        let server = Server::new().await;
        let execute = "grant execute on all functions in schema handover to shop";
        let (old, grants) = (MIGRATIONS[..version].concat(), documented_grants("shop"));
        server
            .execute(&format!("{HARDENED} {old}; create role shop login; {grants} {execute}"))
            .await;
        if version >= 2 {
            let refused = Postgres::connect(&url(&server, "shop")).await.unwrap_err().to_string();
            assert!(refused.contains("as their owner"), "{refused}");
        }
        server.store().await;
        server.execute(FILL).await;
        let signal = "select handover.signal('held', 's'), handover.follow_up('held', 'k')";
        for call in [START, AGAIN, CANCEL, FENCE, POLL, signal] {
            attempt(&server, "shop", "serializable", call).await.unwrap();
        }
        server.execute("truncate handover.tasks").await;
        let store = Postgres::connect(&url(&server, "shop")).await.unwrap();
        conformance::check(&store, 0..1).await.unwrap();
    }
}

#[needs::postgres]
#[tokio::test]
async fn documented_web_role_only_starts_and_signals() {
    let server = Server::new().await;
    server.store().await;
    server.execute(&format!("{FILL}; create role web login; {}", documented_grants("web"))).await;
    let large = "select handover.start('large', 'k', to_jsonb(repeat('x', 9000)))";
    let signal = "select handover.signal('held', 's', key => '1'), handover.signal('other', 's', kind => 'k')";
    for level in ["read committed", "serializable"] {
        let forward = "select handover.signal_or_follow_up(name, 's', kind => 'k') from unnest('{held,fresh}'::text[]) name";
        for call in [START, large, signal, forward] {
            attempt(&server, "web", level, call).await.unwrap();
        }
        for call in [CANCEL, AGAIN] {
            let refused = attempt(&server, "web", level, call).await.unwrap_err();
            assert!(refused.to_string().contains("permission denied"), "{refused}");
        }
    }
}
