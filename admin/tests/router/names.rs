//! The route for names, locks and groups.

use serde_json::json;

use super::*;

#[tokio::test]
async fn names_are_paged_and_filtered_and_their_metadata_is_never_shown() {
    let node = node().await;
    let at = serve(Admin::new(&node).show_data(|_| {}).router().unwrap()).await;
    let names = node.names();
    let _held = [
        names.lock("a").await.unwrap(),
        names.join("b", &"secret").await.unwrap(),
        names.register("c", &"secret").await.unwrap(),
    ];
    let all = json_of(at, "GET /api/names?prefix=&kind=", &[]).await;
    assert_eq!([&all["total"], &all["locks"], &all["groups"]], [&json!(3), &json!(1), &json!(1)]);
    assert_eq!(all["names"][0]["holders"][0]["node"], "a");
    let members = json_of(at, "GET /api/names?name=b&kind=member", &[]).await;
    assert_eq!(members["names"][0]["kind"], "member");
    assert!(!format!("{all}{members}").contains("secret"));

    let first = json_of(at, "GET /api/names?limit=2", &[]).await;
    let after = first["next"].as_str().unwrap().replace('\t', "%09");
    let rest = json_of(at, &format!("GET /api/names?limit=2&after={after}"), &[]).await;
    assert_eq!((&rest["names"][0]["name"], &rest["next"]), (&json!("c"), &Value::Null));

    for query in ["kind=task", "limit=1001", "offset=1", "name=%0A"] {
        let request = format!("GET /api/names?{query}");
        assert_eq!(outcome(at, &request, &[]).await, "400 bad_request", "{query}");
    }
    assert_eq!(outcome(at, "GET /api/task?name=a", &[]).await, "404 unknown_task");
}
