//! Addresses and tokens, against servers that are broken, slow, or no admin at all.

use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};

use super::running::handover;

const TOKEN: &str = "a-token-that-nobody-may-see";
const RIGHTS: &str = r#"{"read":true,"change":true}"#;

enum Reply {
    With(&'static str, String),
    HangUp,
    Never,
}

fn ok(body: &str) -> Reply {
    Reply::With("200 OK", body.into())
}

/// Remembers the head of each request.
struct Fake {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    async fn start(reply: impl Fn(&str) -> Reply + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let seen = requests.clone();
        tokio::spawn(async move {
            let mut kept = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (mut stream, mut head) = (BufReader::new(stream), String::new());
                while stream.read_line(&mut head).await.is_ok_and(|read| read > 2) {}
                seen.lock().unwrap().push(head.clone());
                match reply(&head) {
                    Reply::With(status, body) => {
                        let text = format!(
                            "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}",
                            body.len()
                        );
                        let _ = stream.write_all(text.as_bytes()).await;
                    }
                    Reply::HangUp => {}
                    Reply::Never => kept.push(stream),
                }
            }
        });
        Self { url, requests }
    }

    async fn willing() -> Self {
        Self::start(|head| ok(if head.starts_with("GET") { RIGHTS } else { r#"{"node":"a"}"# }))
            .await
    }

    fn count(&self, text: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|head| head.contains(text)).count()
    }
}

/// A port that refuses connections for as long as the socket is kept.
pub(crate) fn refusing() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

#[tokio::test]
async fn an_address_where_no_admin_answers_says_what_to_do() {
    let (_socket, refused) = refusing();
    handover(&["status"]).at(&refused).exits(69).await.warns("connection refused").warns("--url");
    assert_eq!(
        handover(&["status", "--json"]).at(&refused).exits(69).await.json()["error"],
        "unreachable"
    );
    for (status, body) in [("200 OK", "<html>"), ("200 OK", "{}"), ("404 Not Found", "")] {
        let other = Fake::start(move |_| Reply::With(status, body.into())).await;
        for args in [&["status"][..], &["cancel", "a"], &["events"]] {
            handover(args)
                .at(&other.url)
                .exits(69)
                .await
                .warns("is not a handover admin")
                .warns("mounted");
        }
        assert_eq!(other.count("POST"), 0);
    }
    let frozen = Fake::start(|_| Reply::Never).await;
    for command in ["status", "events"] {
        handover(&[command, "--timeout", "300ms"]).at(&frozen.url).exits(69).await.warns("in time");
    }
}

#[tokio::test]
async fn https_address_begins_a_tls_handshake() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let server = tokio::spawn(async move { listener.accept().await.unwrap().0.read_u8().await });
    handover(&["status"]).at(&url).exits(69).await;
    assert_eq!(server.await.unwrap().unwrap(), 22, "the type of a handshake record");
}

#[tokio::test]
async fn an_order_passes_addresses_that_cannot_have_got_it() {
    let (_socket, refused) = refusing();
    let frozen = Fake::start(|_| Reply::Never).await;
    let gateway = Fake::start(|_| Reply::With("502 Bad Gateway", String::new())).await;
    let willing = Fake::willing().await;
    let urls = format!("{refused}, {},{},{}/mount/", frozen.url, gateway.url, willing.url);
    handover(&["cordon", "a&b=c d", "--url", &urls, "--timeout", "3s"]).exits(0).await;
    assert_eq!(frozen.count("POST") + gateway.count("POST"), 0);
    assert_eq!(willing.count("POST /mount/api/node/cordon?node=a%26b%3Dc%20d "), 1);
}

#[tokio::test]
async fn an_order_that_may_have_arrived_is_never_sent_again() {
    let replies: [fn() -> Reply; 4] = [
        || Reply::HangUp,
        || Reply::With("504 Gateway Timeout", String::new()),
        || {
            Reply::With(
                "503 Service Unavailable",
                r#"{"error":"unavailable","message":"closed"}"#.into(),
            )
        },
        || ok("{"),
    ];
    for reply in replies {
        let first =
            Fake::start(move |head| if head.starts_with("GET") { ok(RIGHTS) } else { reply() })
                .await;
        let second = Fake::willing().await;
        handover(&["cordon", "a"]).at(&format!("{},{}", first.url, second.url)).exits(5).await;
        assert_eq!((first.count("POST"), second.count("POST")), (1, 0));
    }
}

#[tokio::test]
async fn a_token_file_is_read_however_an_editor_has_saved_it() {
    let line = format!("\u{feff}{TOKEN}\r\n");
    let wide = |unit: fn(u16) -> [u8; 2]| line.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    let files = [
        TOKEN.into(),
        format!("{TOKEN}\n").into(),
        line.clone().into(),
        wide(u16::to_le_bytes),
        wide(u16::to_be_bytes),
    ];
    let (server, file) = (Fake::willing().await, tempfile::NamedTempFile::new().unwrap());
    let call = || {
        let call = handover(&["cordon", "a", "--token-file", file.path().to_str().unwrap()]);
        call.at(&server.url).env("HANDOVER_TOKEN", "the-file-goes-first")
    };
    for bytes in &files {
        std::fs::write(&file, bytes).unwrap();
        call().exits(0).await;
    }
    for (content, error) in
        [("\n".into(), "is empty"), (format!("{TOKEN}\r\nmore: lines"), "one line")]
    {
        std::fs::write(&file, content).unwrap();
        call().exits(2).await.warns(error).hides(TOKEN);
    }
    assert_eq!(server.count(&format!("Bearer {TOKEN}\r\n")), 2 * files.len());
    assert_eq!(server.count(""), 2 * files.len());
}

#[tokio::test]
async fn the_token_goes_to_the_given_address_alone_and_is_never_printed() {
    let elsewhere = Fake::willing().await;
    let status = format!("307 Temporary Redirect\r\nlocation: {}/login", elsewhere.url).leak();
    let redirecting = Fake::start(|_| Reply::With(status, String::new())).await;
    let call = |args: &[&str]| {
        let call = handover(args).env("HANDOVER_TOKEN", TOKEN);
        call.env("HTTP_PROXY", &elsewhere.url).env("ALL_PROXY", &elsewhere.url)
    };
    call(&["status"]).at(&redirecting.url).exits(69).await.warns("redirects to").hides(TOKEN);
    let echoing = Fake::start(|head| {
        Reply::With(
            "400 Bad Request",
            serde_json::json!({ "error": "bad_request", "message": head }).to_string(),
        )
    })
    .await;
    call(&["status"]).at(&echoing.url).exits(2).await.warns("Bearer [token]").hides(TOKEN);
    call(&["status", "--help"]).exits(0).await.hides(TOKEN);
    call(&["status", "--token-file", TOKEN]).at(&echoing.url).exits(2).await.hides(TOKEN);
    call(&["status"])
        .at(&echoing.url.replace("//", &format!("//user:{TOKEN}@")))
        .exits(2)
        .await
        .hides(TOKEN);
    assert_eq!(elsewhere.count(""), 0);
}

/// A conflict needs a cut network; `situations` has a real one.
#[tokio::test]
async fn twice_lists_conflicts_and_check_tells_scripts() {
    let history = serde_json::json!({
        "seen_by": "a", "complete_since_unix_ms": 0, "total": 1, "of_a_later_release": 1,
        "entries": [{
            "at_unix_ms": 1000, "node": "b", "task": "pay/1", "text": "ran on a and b for 4 s\u{1b}[2J",
            "what": { "conflict": { "kept": "a", "stopped": "b", "overlap_ms": 4000, "twice": true } },
        }],
        "totals": { "moves": 0, "longest_gap_ms": 0, "redone_ms": 0, "crashes": 0, "silences": 0, "drains": 0, "twice": 1, "text": "" },
    });
    let body = history.to_string();
    let server = Fake::start(move |_| ok(&body)).await;
    let ran = handover(&["twice", "--since", "1h30m"]).at(&server.url).exits(0).await;
    ran.says("A task ran twice in the last 1 h 30 min")
        .says("pay/1")
        .says("for 4 s")
        .hides("\x1b")
        .hides("only since");
    assert_eq!(server.count("since=5400&conflicts=true"), 1);
    assert_eq!(
        handover(&["twice", "--check", "--json"]).at(&server.url).exits(3).await.json(),
        history
    );
}

fn refusal(status: &'static str, error: &str, message: &str) -> Reply {
    Reply::With(status, serde_json::json!({ "error": error, "message": message }).to_string())
}

#[tokio::test]
async fn a_selection_that_could_be_a_mistake_is_never_sent() {
    let node = Fake::willing().await;
    for flag in ["--kind", "--key", "--prefix", "--state", "--node", "--since", "--until"] {
        handover(&["cancel", "--failing", flag, "", "--yes"])
            .at(&node.url)
            .exits(2)
            .await
            .warns(flag);
    }
    for line in [
        "cancel --yes",
        "cancel --kind --yes",
        "cancel a --dry-run",
        "cancel a --kind b",
        "cancel a --all",
        "resume --all-parked --dry-run",
        "resume --all-parked --kind b",
        "retry --since 1h --until 2h --yes",
        "rate k 10",
    ] {
        handover(&Vec::from_iter(line.split(' '))).at(&node.url).exits(2).await;
    }
    handover(&["tasks", "--since", "today"])
        .at(&node.url)
        .env("TZ", "Mars/Olympus")
        .exits(2)
        .await
        .warns("TZ");
    assert_eq!(node.count(""), 0);
}

#[tokio::test]
async fn a_batch_is_repeated_with_its_cursor_after_a_transient_error() {
    let faults = Mutex::new(vec![
        Reply::HangUp,
        refusal("503 Unavailable", "store_unavailable", "no store"),
    ]);
    let node =
        Fake::start(move |head| match head {
            _ if head.contains("/rights") => ok(RIGHTS),
            _ if head.starts_with("GET") => ok(r#"{"total":9,"sample":[],"cursor":"5.0."}"#),
            _ if head.contains("cursor=5.0. ") => {
                ok(r#"{"changed":4,"failed":0,"errors":[],"next":"5.0.d"}"#)
            }
            _ => faults.lock().unwrap().pop().unwrap_or_else(|| {
                ok(r#"{"changed":4,"failed":1,"errors":["locked"],"next":null}"#)
            }),
        })
        .await;
    let call = handover(&["cancel", "--since", "1970-01-02", "--yes"]).env("TZ", "Asia/Tokyo");
    let ran = call.at(&node.url).exits(1).await.warns("4 of 9 tasks").warns("500 ms");
    ran.says("8 tasks got the command").says("failed for 1 task").says("locked");
    assert_eq!(node.count("since_unix_ms=54000000&cursor=5.0.d "), 3);
}

#[tokio::test]
async fn an_older_node_is_named_as_such_and_a_newer_one_is_asked() {
    let bad_query = |text| refusal("400 Bad Request", "bad_request", text);
    let old = Fake::start(move |head| match head {
        _ if head.contains("/rights") => ok(RIGHTS),
        _ if head.contains("/task/data") => refusal("405 Not Allowed", "bad_method", ""),
        _ if head.contains("rest=") => bad_query("bad query: rest: unknown field `rest`"),
        _ if head.contains("sort=time") => bad_query("bad query: sort: unknown variant `time`"),
        _ if head.contains("/tasks?") => {
            ok(r#"{"seen_by":"a","total":0,"offset":0,"tasks":[],"not_asked":[]}"#)
        }
        _ => refusal("404 Not Found", "not_found", "there is no such route"),
    })
    .await;
    for line in [
        "kinds",
        "rate",
        "schedules",
        "data a",
        "pause-kind a",
        "cancel --all --yes",
        "tasks --state held",
        "tasks --state waiting",
        "tasks --sort time",
    ] {
        handover(&Vec::from_iter(line.split(' ')))
            .at(&old.url)
            .exits(69)
            .await
            .warns("older release");
    }
    let new = Fake::willing().await;
    handover(&["pause-key", "k"]).at(&format!("{},{}", old.url, new.url)).exits(0).await;
    assert_eq!(new.count("POST /api/controls/pause?key=k"), 1);
}
