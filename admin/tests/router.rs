//! The router over real sockets, with real nodes: rights, faulty requests, probes, and crowds.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "router/data.rs"]
mod data;
#[path = "router/names.rs"]
mod names;
#[path = "router/queues.rs"]
mod queues;

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::ConnectInfo;
use axum::{Extension, Router};
use futures_util::future::join_all;
use handover::{Cx, Node, Step, Task, Timing};
use handover_admin::{Admin, SetupError};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

const READ: &str = "read-0123456789abcdef";
const CHANGE: &str = "change-0123456789abcdef";
const SOON: Duration = Duration::from_secs(60);

struct Count;

impl Task for Count {
    const KIND: &'static str = "count";
    type Args = ();
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), at: &mut u64) -> handover::Result<Step<()>> {
        *at += 1;
        cx.progress(*at, 0);
        Ok(Step::Wait(Duration::from_millis(10)))
    }
}

/// A node with the task `t`.
async fn node() -> Node {
    let mut timing = Timing::default();
    timing.solo_after = Duration::from_millis(100);
    let node = Node::builder("admin")
        .in_memory()
        .node_id("a")
        .revision("r1")
        .timing(timing)
        .task(Count)
        .task(data::Login);
    let node = node.accept_delay(Duration::from_millis(100)).start().await.unwrap();
    node.wait_ready().await.unwrap();
    node.run::<Count>("t", ()).await.unwrap();
    node
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn serve(router: Router) -> SocketAddr {
    let (listener, address) = listener().await;
    tokio::spawn(handover_admin::serve(listener, router));
    address
}

async fn send(mut stream: TcpStream, request: &str, headers: &[&str]) -> TcpStream {
    let host = if headers.iter().any(|line| line.starts_with("Host")) {
        ""
    } else {
        "Host: localhost:1\r\n"
    };
    let headers: String = headers.iter().map(|line| format!("{line}\r\n")).collect();
    let head = format!("{request} HTTP/1.1\r\n{host}Connection: close\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

/// The status, the head and the body.
async fn ask(at: SocketAddr, request: &str, headers: &[&str]) -> (u16, String, String) {
    let mut answer = String::new();
    let mut stream = send(TcpStream::connect(at).await.unwrap(), request, headers).await;
    timeout(SOON, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), head.to_owned(), body.to_owned())
}

/// "200", or "403 read_only".
async fn outcome(at: SocketAddr, request: &str, headers: &[&str]) -> String {
    let (status, _, body) = ask(at, request, headers).await;
    let body: Value = serde_json::from_str(&body).unwrap_or_default();
    format!("{status} {}", body["error"].as_str().unwrap_or_default()).trim().to_owned()
}

async fn json_of(at: SocketAddr, request: &str, headers: &[&str]) -> Value {
    let (status, _, body) = ask(at, request, headers).await;
    assert_eq!(status, 200, "{request}: {body}");
    serde_json::from_str(&body).unwrap()
}

async fn read_until(stream: &mut TcpStream, wanted: &str) {
    let (mut all, mut part) = (Vec::new(), vec![0; 4096]);
    loop {
        let read = timeout(SOON, stream.read(&mut part)).await.expect(wanted).unwrap();
        assert!(read > 0, "it ended without {wanted}");
        let from = all.len().saturating_sub(wanted.len());
        all.extend(&part[..read]);
        if String::from_utf8_lossy(&all[from..]).contains(wanted) {
            return;
        }
    }
}

async fn listen(stream: TcpStream) -> TcpStream {
    let mut stream = send(stream, "GET /api/events", &[]).await;
    read_until(&mut stream, ":\n\n").await;
    stream
}

#[tokio::test]
async fn reading_and_changing_have_separate_tokens() {
    let node = node().await;
    // As a file saved on Windows has it.
    let admin = Admin::new(&node).read_token(format!("\u{feff}{READ}\r\n")).change_token(CHANGE);
    let at = serve(admin.router().unwrap()).await;
    let (read, change) =
        (format!("Authorization: Bearer {READ}"), format!("authorization: bearer {CHANGE}"));
    let reads = [
        "overview",
        "tasks",
        "task?name=t",
        "names",
        "history",
        "node/can-stop?node=a",
        "rights",
        "controls",
        "trends?window=day",
        "schedules",
        "tasks/cancel",
    ];
    for request in
        reads.map(|path| format!("GET /api/{path}")).iter().chain([&"GET /metrics".to_owned()])
    {
        assert_eq!(outcome(at, request, &[]).await, "401 no_token", "{request}");
        assert_eq!(outcome(at, request, &["Authorization: Bearer other"]).await, "401 wrong_token");
        assert_eq!(outcome(at, request, &[&read]).await, "200", "{request}");
        assert_eq!(outcome(at, request, &[&change]).await, "200", "{request}");
    }
    assert_eq!(outcome(at, "GET /api/events", &[]).await, "401 no_token");
    for path in [
        "controls/pause?key=k",
        "controls/resume?key=k",
        "controls/rate?key=k&rate=1/s",
        "tasks/retry?cursor=1.0.",
        "task/pause?name=t",
        "node/can-stop?node=a",
        "node/cordon?node=a",
        "node/drain?node=a",
    ] {
        let request = format!("POST /api/{path}");
        assert_eq!(outcome(at, &request, &[&read]).await, "403 read_only", "{request}");
        assert_eq!(outcome(at, &request, &[&change]).await, "200", "{request}");
    }
    for request in ["GET /live", "GET /", "GET /app.js"] {
        assert_eq!(outcome(at, request, &[]).await, "200", "{request}");
    }
}

#[tokio::test]
async fn tokens_that_would_protect_nothing_are_refused() {
    let node = node().await;
    let made = |admin: Admin| admin.router::<()>().err();
    assert_eq!(made(Admin::new(&node).read_token("")), Some(SetupError::Token("read")));
    assert_eq!(made(Admin::new(&node).change_token("secret")), Some(SetupError::Token("change")));
    assert_eq!(
        made(Admin::new(&node).read_token(READ).change_token(READ)),
        Some(SetupError::SameTokens)
    );
}

#[tokio::test]
async fn without_a_token_it_answers_on_loopback_only() {
    let node = node().await;
    let router = || Admin::new(&node).router().unwrap();
    let at = serve(router()).await;
    let pause = "POST /api/task/pause?name=t";
    assert_eq!(outcome(at, pause, &[]).await, "200");
    assert_eq!(outcome(at, pause, &["Host: [::1]:7070", "Origin: http://[::1]:7070"]).await, "200");
    for (request, status) in [(pause, "403"), ("GET /api/overview", "200")] {
        let (mut stream, mut answer) = (TcpStream::connect(at).await.unwrap(), String::new());
        let as_nginx = format!("{request} HTTP/1.0\r\nHost: {at}\r\n\r\n");
        stream.write_all(as_nginx.as_bytes()).await.unwrap();
        stream.read_to_string(&mut answer).await.unwrap();
        assert_eq!(&answer[9..12], status, "{answer}");
    }
    for header in ["X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: https", "Host: shop.example"] {
        assert_eq!(
            outcome(at, "GET /api/overview", &[header]).await,
            "403 not_loopback",
            "{header}"
        );
    }
    for header in ["Origin: http://shop.example", "Origin: null", "Sec-Fetch-Site: same-site"] {
        assert_eq!(outcome(at, pause, &[header]).await, "403 cross_origin", "{header}");
    }
    let from_afar = Extension(ConnectInfo(SocketAddr::from(([192, 0, 2, 1], 1))));
    for (router, cause) in [(router(), "connect_info"), (router().layer(from_afar), "another host")]
    {
        let (listener, at) = listener().await;
        tokio::spawn(axum::serve(listener, router).into_future());
        let (status, _, body) = ask(at, "GET /api/overview", &[]).await;
        assert!(status == 403 && body.contains(cause), "{body}");
        assert_eq!(outcome(at, "GET /ready", &[]).await, "200");
    }
}

#[tokio::test]
async fn a_faulty_request_is_told_its_fault() {
    let node = node().await;
    let at = serve(Admin::new(&node).router().unwrap()).await;
    let long = format!("GET /api/tasks?prefix={}", "x".repeat(5000));
    for (request, status, fault) in [
        ("GET /api/tasks?limit=many", 400, "limit"),
        ("GET /api/tasks?limit=1001", 400, "1000 at most"),
        ("GET /api/tasks?offset=-1", 400, "offset"),
        ("GET /api/tasks?state=asleep", 400, "running"),
        ("GET /api/tasks?colour=red", 400, "bad query: colour: unknown field"),
        ("GET /api/task", 400, "name"),
        ("GET /api/task?name=a%0Ab", 400, "control"),
        ("GET /api/task?name=%FF%", 404, "no task"),
        ("GET /api/history?since=1h", 400, "since"),
        (&long, 400, "4096"),
        ("POST /api/task/move?name=t", 400, "`to`"),
        ("POST /api/task/explode?name=t", 404, "no such route"),
        ("GET /api/task/cancel?name=t", 405, "POST"),
        ("POST /api/node/drain?node=z", 404, "the nodes are a"),
        ("GET /api/tasks?cursor=1.0.", 400, "`offset`"),
        ("GET /api/tasks/explode", 404, "no such route"),
        ("POST /api/tasks/cancel", 400, "dry run"),
        ("POST /api/tasks/cancel?cursor=x", 400, "damaged"),
        ("POST /api/controls/pause?kind=", 400, "either"),
        ("POST /api/controls/pause?kind=a&key=b", 400, "either"),
        ("POST /api/controls/pause?kind=handover.queue", 409, "library"),
        ("POST /api/controls/rate?key=k&rate=", 400, "rate"),
        ("POST /api/controls/rate?key=k&rate=10", 400, "10/s"),
        ("GET /api/trends?window=week", 400, "day"),
        ("POST /api/schedule/run?name=x", 404, "no schedule"),
        ("GET /api/nothing", 404, "no such route"),
    ] {
        let (got, _, body) = ask(at, request, &[]).await;
        let message = serde_json::from_str::<Value>(&body).expect(&body)["message"].to_string();
        assert!(got == status && message.contains(fault), "{request}: {got} {message}");
    }
    assert_eq!(outcome(at, "GET /api/tasks?kind=&state=&limit=&prefix=a=", &[]).await, "200");
    assert_eq!(outcome(at, &format!("GET /api/history?since={}", u64::MAX), &[]).await, "200");
}

#[tokio::test]
async fn under_a_path_the_page_finds_its_files() {
    let node = node().await;
    let at = serve(Admin::new(&node).router_at("/ops/admin/").unwrap()).await;
    let (status, head, _) = ask(at, "GET /ops/admin", &[]).await;
    assert!(status == 307 && head.contains("location: ./admin/index.html"), "{head}");
    for path in ["", "index.html", "app.js", "api/overview", "live"] {
        assert_eq!(outcome(at, &format!("GET /ops/admin/{path}"), &[]).await, "200", "{path}");
    }
    assert!(ask(at, "GET /ops/admin/", &[]).await.1.contains("default-src 'none'"));
}

#[tokio::test]
async fn a_node_without_its_peers_is_live_and_not_ready() {
    let node = Node::builder("admin").node_id("a").revision("r1").mode(handover::Mode::Quorum);
    let node = node.voters(["a", "b", "c"]).start().await.unwrap();
    let at = serve(Admin::new(&node).metrics(|| "own_metric 1\n".into()).router().unwrap()).await;
    assert_eq!(outcome(at, "GET /live", &[]).await, "200");
    assert_eq!(outcome(at, "GET /ready", &[]).await, "503");
    let metrics = ask(at, "GET /metrics", &[]).await.2;
    assert!(
        metrics.contains("\nhandover_cluster_nodes{state=\"answers\"} 1\n")
            && metrics.ends_with("own_metric 1\n")
    );
    drop(node);
    assert_eq!(outcome(at, "GET /live", &[]).await, "503", "the router keeps no node alive");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crowd_of_streams_and_readers_is_served_and_the_task_goes_on() {
    // Each stream takes two of the 1,024 descriptors that many systems allow; the benchmark opens a thousand.
    const STREAMS: usize = 200;
    let node = node().await;
    let at = serve(Admin::new(&node).router().unwrap()).await;
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        streams.push(listen(TcpStream::connect(at).await.unwrap()).await);
    }
    let done = async || node.get::<Count>("t").progress().await.unwrap().done;
    let before = done().await;
    let answers = join_all((0..100).map(|_| outcome(at, "GET /api/overview", &[]))).await;
    assert!(answers.iter().all(|answer| answer == "200"), "{answers:?}");
    node.run::<Count>("line\u{2028}\"data: <b>", ()).await.unwrap();
    for stream in &mut streams {
        read_until(stream, "\\\"data: <b>").await;
    }
    sleep(Duration::from_millis(100)).await;
    assert!(done().await > before);

    node.drain().await;
    let ended = timeout(SOON, streams[0].read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "an open stream must not keep a graceful shutdown waiting");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_that_stops_is_left_behind_and_told_so_while_others_go_on() {
    let node = node().await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_send_buffer_size(4096).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let at = socket.local_addr().unwrap();
    tokio::spawn(handover_admin::serve(
        socket.listen(8).unwrap(),
        Admin::new(&node).router().unwrap(),
    ));
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut stopped = listen(socket.connect(at).await.unwrap()).await;
    let mut reading = listen(TcpStream::connect(at).await.unwrap()).await;

    let name = "n".repeat(250);
    node.run::<Count>(&name, ()).await.unwrap();
    // More batches than the server's buffers and the backlog hold together.
    for round in 0..130 {
        for _ in 0..10 {
            node.task(&name).resume().await.unwrap();
        }
        node.run::<Count>(format!("mark-{round}."), ()).await.unwrap().pause().await.unwrap();
        read_until(&mut reading, &format!("mark-{round}.")).await;
    }
    read_until(&mut stopped, "event: lagged").await;
}

#[tokio::test]
async fn metrics_have_histograms_and_every_state() {
    let render = handover_admin::record_metrics().unwrap();
    let node = node().await;
    let at = serve(Admin::new(&node).metrics(render).router().unwrap()).await;
    let has_stepped = async {
        loop {
            match ask(at, "GET /metrics", &[]).await.2 {
                text if text.contains("handover_step_seconds_count") => return text,
                _ => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let text = timeout(SOON, has_stepped).await.unwrap();
    assert!(text.contains("# TYPE handover_step_seconds histogram"), "{text}");
    assert!(text.contains("handover_cluster_tasks{state=\"failed\"} 0\n"), "{text}");
}
