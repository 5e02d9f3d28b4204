//! The files in `postgres/sql/functions` hold the text that the migrations give each function.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use tokio_postgres::Client;

use crate::sql_files::{HELP, current_text};
use crate::support::Server;

const CREATE: &str = "\ncreate or replace function handover.";

/// The definition of each function, by its signature.
async fn definitions(client: &Client) -> BTreeMap<String, (String, String)> {
    let sql = "select oid::regprocedure::text, proname::text, pg_get_functiondef(oid)
        from pg_proc where pronamespace = 'handover'::regnamespace";
    let rows = client.query(sql, &[]).await.unwrap();
    rows.iter().map(|row| (row.get(0), (row.get(1), row.get(2)))).collect()
}

/// Applies the text to a migrated database, lists the differences, and rolls back.
async fn differences(client: &Client, text: &str) -> Vec<String> {
    let migrated = definitions(client).await;
    client.batch_execute(&format!("begin; {text}")).await.unwrap();
    let applied = definitions(client).await;
    client.batch_execute("rollback").await.unwrap();

    let mut differences = Vec::new();
    for (signature, function @ (name, _)) in &applied {
        let overloads = applied.values().filter(|(other, _)| other == name).count();
        let texts = text.matches(&format!("{CREATE}{name}(")).count();
        if texts != overloads {
            differences.push(format!("the files define {name} {texts} times"));
        } else if migrated.get(signature) != Some(function) {
            differences.push(format!("no migration has the current text of {name}"));
        }
    }
    differences
}

#[needs::postgres]
#[tokio::test]
async fn files_hold_each_function_of_a_migrated_database_once() {
    let server = Server::new().await;
    server.store().await;
    let (client, text) = (server.client().await, current_text());
    assert_eq!(differences(&client, &text).await, [""; 0], "{HELP}");

    // The comparison notices each kind of difference.
    let start = text.find(&format!("{CREATE}no_limit(")).unwrap();
    let function = text[start..].split_inclusive("$$;").next().unwrap();
    for (instead, expected) in [
        (String::new(), "the files define no_limit 0 times"),
        (function.repeat(2), "the files define no_limit 2 times"),
        (function.replace("immutable", "stable"), "no migration has the current text of no_limit"),
        (function.replace("select", "select 0 *"), "no migration has the current text of no_limit"),
        (
            function.to_owned() + &function.replace("no_limit", "added"),
            "no migration has the current text of added",
        ),
    ] {
        assert_eq!(differences(&client, &text.replace(function, &instead)).await, [expected]);
    }
}

fn text_of_all_files(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| text_of_all_files(&entry.unwrap().path())).collect(),
        Err(_) => fs::read_to_string(path).unwrap(),
    }
}

#[needs::postgres]
#[tokio::test]
async fn each_function_has_a_caller() {
    let server = Server::new().await;
    server.store().await;
    let manual = include_str!("../../../docs/reference/sql.md");
    let source = text_of_all_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    // Triggers, indexes and defaults depend on the functions that they call.
    let sql = "select proname::text, prosrc,
            exists (select from pg_depend where refclassid = 'pg_proc'::regclass and refobjid = p.oid)
        from pg_proc p where pronamespace = 'handover'::regnamespace";
    let mut unused = server.client().await.query(sql, &[]).await.unwrap();
    let mut callers = source.clone() + include_str!("../../sql/functions/compat.sql");
    while let Some(at) = unused.iter().position(|function| {
        let name: &str = function.get(0);
        function.get(2)
            || callers.contains(&format!("handover.{name}("))
            || source.contains(&format!("change_sql(\"{name}\""))
            || [format!("| `{name}("), format!("| [`{name}`]")].iter().any(|it| manual.contains(it))
    }) {
        callers += unused.swap_remove(at).get::<_, &str>(1);
    }
    let unused: Vec<&str> = unused.iter().map(|function| function.get(0)).collect();
    assert_eq!(
        unused, [""; 0],
        "drop these, or move those of the last release to compat.sql: {HELP}"
    );
}
