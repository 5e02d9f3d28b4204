//! Task data: who may see it, and that no secret leaves by another way.

use serde_json::json;

use super::*;

const DATA: &str = "data-0123456789abcdef";
const REQUEST: &str = "GET /api/task/data?name=login";

pub(super) struct Login;

impl Task for Login {
    const KIND: &'static str = r#"log"in\"#;
    type Args = Value;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, _: &Value, (): &mut ()) -> handover::Result<Step<()>> {
        Ok(Step::Wait(SOON))
    }
}

async fn node_with_secret() -> Node {
    let node = node().await;
    node.run::<Login>("login", json!({ "user": "lovelace", "password": "hunter2" })).await.unwrap();
    node
}

#[tokio::test]
async fn data_is_off_by_default_and_needs_its_own_token() {
    let node = node_with_secret().await;
    let [read, change, data] = [READ, CHANGE, DATA].map(|it| format!("Authorization: Bearer {it}"));
    let admin = || Admin::new(&node).read_token(READ).change_token(CHANGE).data_token(DATA);
    for off in [Admin::new(&node), admin()] {
        let at = serve(off.router().unwrap()).await;
        assert_eq!(outcome(at, REQUEST, &[&data]).await, "403 data_off");
        assert_eq!(json_of(at, "GET /api/rights", &[&data]).await["data"], false);
    }
    let at = serve(admin().show_data(|_| {}).router().unwrap()).await;
    assert_eq!(outcome(at, REQUEST, &[&read]).await, "403 no_data_right");
    assert_eq!(outcome(at, REQUEST, &[&change]).await, "403 no_data_right");
    assert_eq!(json_of(at, REQUEST, &[&data]).await["args"]["password"], "hunter2");
    assert_eq!(outcome(at, "POST /api/task/pause?name=t", &[&data]).await, "403 read_only");
    assert_eq!(
        json_of(at, "GET /api/rights", &[&data]).await,
        json!({ "read": true, "change": false, "data": true, "data_enabled": true })
    );
    let at = serve(Admin::new(&node).data_token(DATA).show_data(|_| {}).router().unwrap()).await;
    assert_eq!(outcome(at, REQUEST, &[]).await, "401 no_token");
    for shared in [READ, CHANGE] {
        assert_eq!(
            admin().data_token(shared).router::<()>().err(),
            Some(SetupError::SharedDataToken)
        );
    }
}

#[tokio::test]
async fn neither_the_log_nor_a_panic_of_the_hook_shows_values() {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).init();
    let node = node_with_secret().await;

    let at =
        serve(Admin::new(&node).show_data(|it| it.redact(&["password"])).router().unwrap()).await;
    assert_eq!(
        json_of(at, REQUEST, &[]).await["args"],
        json!({ "user": "lovelace", "password": "<redacted>" })
    );
    let at = serve(Admin::new(&node).show_data(|it| panic!("{it:?}")).router().unwrap()).await;
    let (status, head, body) = ask(at, REQUEST, &[]).await;
    assert!(status == 500 && body.contains("redaction_failed"), "{body}");

    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(
        log.lines().any(|it| it.contains("showed a task's data") && it.contains("login")),
        "{log}"
    );
    let all = [log, head, body].concat();
    assert!(!all.contains("hunter2") && !all.contains("lovelace"), "{all}");
}
