//! Bulk commands, pauses, rates, and the gauges of kinds.

use serde_json::json;

use super::*;

#[tokio::test]
async fn a_bulk_command_changes_only_the_tasks_of_its_dry_run() {
    let node = node().await;
    let at = serve(Admin::new(&node).router().unwrap()).await;
    node.run::<Count>("x/early", ()).await.unwrap();
    let preview = json_of(at, "GET /api/tasks/cancel?prefix=x/", &[]).await;
    assert_eq!((&preview["total"], &preview["sample"][0]["name"]), (&json!(1), &json!("x/early")));
    // A cursor has a precision of one millisecond.
    sleep(Duration::from_millis(5)).await;
    node.run::<Count>("x/late", ()).await.unwrap();

    let (mut next, mut changed) = (preview["cursor"].clone(), 0);
    while let Some(cursor) = next.as_str() {
        for wider in ["prefix=", "prefix", "kind=", "key=", "since_unix_ms=", "limit=1", "kinds=x"]
        {
            for method in ["GET", "POST"] {
                let request = format!("{method} /api/tasks/cancel?{wider}&cursor={cursor}");
                assert_eq!(outcome(at, &request, &[]).await, "400 bad_request", "{request}");
            }
        }
        let batch =
            json_of(at, &format!("POST /api/tasks/cancel?prefix=x/&cursor={cursor}"), &[]).await;
        (next, changed) = (batch["next"].clone(), changed + batch["changed"].as_u64().unwrap());
    }
    assert_eq!(changed, 1);
}

#[tokio::test]
async fn pauses_and_rates_are_set_and_removed() {
    let node = node().await;
    let at = serve(Admin::new(&node).router().unwrap()).await;
    let post = async |path: &str| json_of(at, &format!("POST /api/controls/{path}"), &[]).await;
    let none = json_of(at, "GET /api/controls", &[]).await;
    assert_eq!(
        post("pause?kind=count&reason=a+%26+b").await["paused_kinds"]["count"]["reason"],
        "a & b"
    );
    assert_eq!(post("rate?key=k&rate=10+per+second").await["rates"], json!({ "k": "10/s" }));
    post("resume?kind=count").await;
    assert_eq!(post("rate?key=k&rate=off").await, none);
}

#[tokio::test]
async fn a_kind_without_tasks_has_gauges_with_an_escaped_label() {
    let node = node().await;
    let at = serve(Admin::new(&node).router().unwrap()).await;
    json_of(at, "POST /api/controls/pause?kind=count", &[]).await;
    let text = ask(at, "GET /metrics", &[]).await.2;
    for sample in [
        r#"backlog{kind="log\"in\\"} 0"#,
        r#"oldest_wait_seconds{kind="log\"in\\"} 0"#,
        r#"kind_tasks{kind="log\"in\\",state="waiting"} 0"#,
        r#"kind_paused{kind="log\"in\\"} 0"#,
        r#"kind_paused{kind="count"} 1"#,
    ] {
        assert!(text.contains(&format!("\nhandover_cluster_{sample}\n")), "{sample}\n{text}");
    }
}

#[tokio::test]
async fn the_documented_cluster_gauges_are_those_that_the_router_serves() {
    fn names<'a>(text: &'a str, prefix: &str) -> std::collections::BTreeSet<&'a str> {
        text.lines()
            .filter_map(|it| it.strip_prefix(prefix)?.split(['`', '{', ' ']).next())
            .collect()
    }
    let node = node().await;
    let at = serve(Admin::new(&node).router().unwrap()).await;
    let served = ask(at, "GET /metrics", &[]).await.2;
    let page = include_str!("../../../docs/reference/metrics.md");
    assert_eq!(names(page, "| `handover_cluster_"), names(&served, "# TYPE handover_cluster_"));
}
