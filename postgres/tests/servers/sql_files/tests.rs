//! Tests of the generator.

use handover_postgres::MIGRATIONS;

use super::current_text;
use super::generate::generate;
use crate::support::Server;

fn function(signature: &str, value: &str) -> String {
    format!(
        "create or replace function handover.{signature} returns bigint language sql as $$ select {value} $$;\n\n"
    )
}

#[test]
fn only_a_function_that_differs_from_its_latest_text_is_generated() {
    let (first, second, other) = (function("a()", "1"), function("a()", "2"), function("b()", "3"));
    let applied = format!("{first}{other}").replace(" or replace", "") + &second;
    assert_eq!(generate(&applied, &format!("-- A comment.\n{second}{other}")).unwrap(), "");
    assert_eq!(generate(&applied, &format!("{first}{other}")).unwrap(), first);
}

#[test]
fn removal_or_another_signature_needs_a_drop() {
    let (applied, drop) = (function("a()", "1"), "drop function handover.a;");
    for wanted in [String::new(), function("a(b text)", "1"), applied.replace("bigint", "text")] {
        assert!(generate(&applied, &wanted).unwrap_err().contains(drop));
        assert_eq!(generate(&format!("{applied}{drop}"), &wanted), generate("", &wanted));
    }
}

#[test]
fn cycle_and_other_quotes_are_refused() {
    let cycle = function("a()", "handover.b()") + &function("b()", "handover.a()");
    assert!(generate("", &cycle).unwrap_err().contains("need each other"));
    assert!(generate("", &cycle.replacen("$$", "$a$", 2)).unwrap_err().contains("body of a"));
}

#[needs::postgres]
#[tokio::test]
async fn role_can_call_a_changed_function_that_calls_added_ones() {
    let applied = MIGRATIONS.concat() + &function("a()", "1");
    let wanted = [
        current_text(),
        function("a()", "handover.b()"),
        function("b(given bigint default handover.c())", "given"),
        function("c()", "2"),
        function("d()", "3"),
        function("e()", "4").replace(" as ", " security definer as "),
    ];
    let server = Server::new().await;
    server.execute("alter default privileges revoke execute on functions from public").await;
    server.execute(&applied).await;
    let roles = "create role web; create role node; create role other;
        grant usage on schema handover to public;
        grant execute on function handover.a to web;
        grant execute on function handover.poll_3 to node";
    server.execute(roles).await;
    server.execute(&generate(&applied, &wanted.concat()).unwrap()).await;

    let client = server.client().await;
    for (role, expected) in [("node", "bcd"), ("other", ""), ("web", "abc")] {
        client.batch_execute(&format!("set role {role}")).await.unwrap();
        let allowed =
            "select coalesce(string_agg(name, ''), '') from unnest('{a,b,c,d,e}'::text[]) name
            where has_function_privilege(('handover.' || name)::regproc::oid, 'execute')";
        assert_eq!(client.query_one(allowed, &[]).await.unwrap().get::<_, &str>(0), expected);
    }
    assert_eq!(client.query_one("select handover.a()", &[]).await.unwrap().get::<_, i64>(0), 2);
}
