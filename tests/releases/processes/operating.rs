//! An operator's session with two workers: requests to the admin router, and commands of the
//! program `handover`. Status codes, exit codes, JSON and metrics are compared with a recording.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::sleep;

use crate::orders::{CHANGE_TOKEN, DATA_TOKEN, READ_TOKEN, Script, SixthWork, Work};
use crate::postgres::{SOON, until};
use crate::superset::Match;
use crate::support::Build;
use crate::talk::Talker;
use crate::workers::{SCHEDULE, Workers};
use crate::{fifth, fixtures, fourth, sixth, third, written};

/// The inputs of a recording. A replay takes its steps from the recording.
///
/// A step is a request, with `as TOKEN` unless it has the change token, or a command. `!` marks a
/// step that changes something and is sent once; others are repeated until the answer matches.
/// A path that ends in `&cursor=` gets the cursor of its dry run.
const STEPS: &[&str] = &[
    "GET /live",
    "GET /ready",
    "GET /",
    "GET /metrics",
    "GET /api/rights",
    "GET /api/explain",
    "GET /api/overview",
    "GET /api/tasks",
    "GET /api/tasks?prefix=p&kind=scripted&state=paused&node=n1&sort=started&descending=true&offset=0&limit=5",
    "GET /api/tasks?failing=true",
    "GET /api/task?name=running",
    "GET /api/task?name=retrying",
    "GET /api/task?name=blocked",
    "GET /api/task?name=later",
    "GET /api/node/can-stop?node=n1",
    "GET /api/task?name=unknown",
    "GET /api/node/can-stop?node=unknown",
    "GET /api/tasks?limit=many",
    "GET /api/unknown",
    "GET /api/task/pause?name=running",
    "GET /api/overview as a-token-that-is-wrong",
    "POST /api/task/pause?name=running as READ_TOKEN",
    "POST /api/task/retry?name=finished",
    "handover status",
    "handover status --check",
    "handover why failed",
    "handover why unknown",
    "handover show paused",
    "handover tasks p --kind scripted --state paused --node n1 --sort kind -r --limit 5 --offset 0",
    "handover tasks --failing --all",
    "handover twice --since 1d --check",
    "handover can-stop n1 --peek -v",
    "handover explain",
    "handover explain --mode lonely --replicas 1 --drain-budget 8s",
    "handover explain --mode quorum",
    "handover dir DIRECTORY",
    "handover keygen",
    "handover status --no-such-flag",
    "handover retry finished",
    "handover pause running --token-file READ_TOKEN_FILE",
    "handover status --url CLOSED_PORT",
    "handover pause running --url LOSES_ORDERS",
    "GET /api/task?name=flow/signal",
    "GET /api/task?name=held",
    "GET /api/tasks?key=customer/8&rest=awake&since_unix_ms=1&until_unix_ms=99999999999999&sort=time",
    "GET /api/tasks?prefix=flow/&folded=true",
    "GET /api/task/data?name=finished as DATA_TOKEN",
    "GET /api/task/data?name=finished as READ_TOKEN",
    "GET /api/controls",
    "GET /api/trends?window=hour",
    "GET /api/schedules",
    "GET /api/tasks/retry?kind=scripted",
    "GET /api/tasks/cancel?prefix=later",
    "GET /api/tasks/pause?prefix=running",
    "GET /api/tasks/resume?prefix=paused",
    "POST /api/task/signal?name=finished&signal=note",
    "POST /api/controls/rate?key=geocoder&rate=fast",
    "POST /api/schedule/run?name=unknown",
    "handover show flow/signal",
    "handover tasks --state waiting --key customer/8 --since 1d --sort time",
    "handover data paused --token-file DATA_TOKEN_FILE",
    "handover data paused --token-file READ_TOKEN_FILE",
    "handover kinds scripted --day",
    "handover rate",
    "handover schedules",
    "handover schedule run unknown",
    "handover retry --all --dry-run",
    "GET /api/task?name=trip/stuck",
    "GET /api/task?name=trip/abandoned",
    "GET /api/task/data?name=trip/finished as DATA_TOKEN",
    "GET /api/tasks/dismiss?prefix=failed",
    "POST /api/task/dismiss?name=trip/failed",
    "POST /api/task/retry?name=trip/failed&from=unknown",
    "handover why dismissed",
    "handover why trip/stuck",
    "handover show trip/failed",
    "handover dismiss --prefix failed --dry-run",
    "handover retry trip/failed --from unknown",
    "GET /api/task?name=account/open",
    "GET /api/task/data?name=account/open as DATA_TOKEN",
    "handover why account/closed",
    "POST /api/node/stop-waiting?node=n2",
    "POST /api/node/stop-waiting?node=unknown",
    "handover stop-waiting n2",
    "GET /api/names",
    "GET /api/names?prefix=lead&kind=lock&limit=5",
    "handover names lead --kind lock",
    "handover why leader",
    "handover why account/bounced",
    "POST /api/task/drop-dead-letters?name=account/open",
    "!handover drop-dead-letters account/bounced",
    "!POST /api/task/retry?name=trip/failed&from=charge",
    "GET /api/task?name=trip/failed",
    "!handover retry trip/failed --from hotel",
    "!POST /api/task/cancel-without-undo?name=trip/stuck",
    "!handover cancel trip/waiting --without-undo",
    "!POST /api/tasks/dismiss?prefix=failed&cursor=",
    "!POST /api/task/dismiss?name=failed",
    "!handover dismiss failed",
    "!POST /api/task/signal?name=flow/signal&signal=other&key=event",
    "!handover signal flow/signal other 7 --key second",
    "!POST /api/controls/pause?kind=tick&reason=outage",
    "!POST /api/controls/resume?kind=tick",
    "!POST /api/controls/rate?key=geocoder&rate=10/s",
    "!handover rate geocoder off",
    "!handover pause-kind tick --reason outage",
    "!handover resume-kind tick",
    "!handover pause-key customer/9 --reason migration",
    "!handover resume-key customer/9",
    "!POST /api/schedule/run?name=tick",
    "!handover schedule run tick",
    "!POST /api/tasks/pause?prefix=flow/sleep&cursor=",
    "GET /api/task?name=flow/sleep",
    "!handover resume --prefix flow/sleep --yes",
    "GET /api/task?name=flow/sleep",
    "!POST /api/tasks/resume?prefix=unknown&cursor=",
    "!POST /api/tasks/retry?prefix=unknown&cursor=",
    "!POST /api/tasks/cancel?prefix=flow/sleep&cursor=",
    "!POST /api/task/pause?name=running",
    "GET /api/task?name=running",
    "!POST /api/task/resume?name=running",
    "GET /api/task?name=running",
    "!POST /api/task/move?name=running&to=n2",
    "GET /api/tasks?node=n2&state=running",
    "!POST /api/task/cancel?name=retrying",
    "!POST /api/task/retry?name=failed",
    "!POST /api/node/cordon?node=n2",
    "handover can-stop n1 --peek",
    "!POST /api/node/uncordon?node=n2",
    "!handover pause limited",
    "handover why limited",
    "!handover resume limited",
    "!handover resume --all-parked",
    "!handover cancel later",
    "!handover cordon n2",
    "!handover uncordon n2",
    "handover can-stop n1 --peek",
    "!handover move limited --to n2",
    "GET /api/history?since=3600&task=running&limit=100",
    "GET /api/history?node=n2&conflicts=true",
    "handover history --since 1h --task running --limit 100",
    "POST /api/node/can-stop?node=n2",
    "handover can-stop n2 --wait 10s",
    "!POST /api/node/drain?node=n2",
];

/// A step and its answer.
#[derive(Debug, Serialize, Deserialize)]
struct Exchange {
    step: String,
    /// The status code or the exit code.
    code: i32,
    /// The lines of the answer that are JSON.
    json: Value,
}

fn json_lines<'a>(lines: impl Iterator<Item = &'a str>) -> Value {
    lines.filter_map(|line| line.parse().ok().filter(Value::is_object)).collect()
}

struct Session {
    program: PathBuf,
    address: String,
    /// Words in steps, and what they stand for.
    placeholders: Vec<(&'static str, String)>,
    events: TcpStream,
    streamed: Vec<u8>,
    _nodes: [Talker; 2],
    _closed: TcpSocket,
    workers: Workers,
}

async fn send(address: &str, request: &str, token: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // HTTP/1.0: the body is not chunked, and ends with the connection.
    let head = format!("{request} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
}

async fn receive(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// The address of a router whose answers to orders are lost in a proxy.
async fn router_that_loses_orders() -> String {
    let rights = axum::routing::get(async || r#"{"read": true, "change": true}"#);
    let router = axum::Router::new().route("/api/rights", rights);
    let router = router.fallback(async || axum::http::StatusCode::GATEWAY_TIMEOUT);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(handover_admin::serve(listener, router));
    address
}

impl Session {
    async fn start(release: &'static str, worker: &Build, program: &Path) -> Self {
        let workers = Workers::new(release, None);
        let mut options = vec!["--metrics"];
        options.extend(workers.has_third().then_some("--schedule"));
        let mut first = workers.start("n1", worker, &[], &options).await;
        workers.fill_second(&mut first).await;
        let address = first.ask(Work::Admin).await.unwrap();
        if workers.has_third() {
            third::fill_idle(&mut first).await;
            workers.next_effect("tick").await;
            // A schedule that is behind has no note yet, and the recording has one.
            let request = format!("GET /api/task?name={SCHEDULE}");
            until("the schedule has a note", async || {
                let text = receive(send(&address, &request, CHANGE_TOKEN).await).await;
                json_lines(text.lines())[0]["activity"]["progress"].is_object()
            })
            .await;
            // Further ticks would keep the listings from settling.
            first.ask(Work::Pause(SCHEDULE.into())).await.unwrap();
        }
        if workers.has_fourth() {
            fourth::fill_idle(&mut first).await;
        }
        if workers.has_fifth() {
            fifth::fill_idle(&mut first).await;
        }
        if workers.has_sixth() {
            sixth::fill(&mut first).await;
            sixth::order(&mut first, SixthWork::Lock("leader".into())).await;
        }
        first.ask(Work::Run("retrying".into(), Script::Retrying)).await.unwrap();
        let events = send(&address, "GET /api/events", CHANGE_TOKEN).await;
        // The first byte of the response shows that the stream is subscribed.
        events.peek(&mut [0]).await.unwrap();
        let second = workers.start("n2", worker, &[&first], &[]).await;

        let (directory, token, data_token) =
            ["recorded", "token", "data-token"].map(|it| workers.place.path().join(it)).into();
        fixtures::unpack_directory(&format!("{release}/directory"), &directory);
        std::fs::write(&token, READ_TOKEN).unwrap();
        std::fs::write(&data_token, DATA_TOKEN).unwrap();
        // Bound, so that no other test gets the port, and not listening.
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let placeholders = vec![
            ("DIRECTORY", directory.display().to_string()),
            ("READ_TOKEN", READ_TOKEN.to_owned()),
            ("READ_TOKEN_FILE", token.display().to_string()),
            ("DATA_TOKEN", DATA_TOKEN.to_owned()),
            ("DATA_TOKEN_FILE", data_token.display().to_string()),
            ("CLOSED_PORT", closed.local_addr().unwrap().to_string()),
            ("LOSES_ORDERS", router_that_loses_orders().await),
        ];
        Self {
            program: program.to_owned(),
            events,
            address,
            placeholders,
            streamed: Vec::new(),
            _nodes: [first, second],
            _closed: closed,
            workers,
        }
    }

    async fn take(&self, step: &str) -> Exchange {
        let words = step.trim_start_matches('!').split(' ').map(|word| {
            let placeholder = self.placeholders.iter().find(|(name, _)| *name == word);
            placeholder.map_or(word, |(_, value)| value)
        });
        let (code, text) = match &words.collect::<Vec<_>>()[..] {
            ["handover", args @ ..] => {
                let mut command = tokio::process::Command::new(&self.program);
                command.env("HANDOVER_URL", &self.address).env("HANDOVER_TOKEN", CHANGE_TOKEN);
                let output = command.args(args).arg("--json").output().await.unwrap();
                let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
                (output.status.code().unwrap(), text)
            }
            [method, path, token @ ..] => {
                let token = token.last().unwrap_or(&CHANGE_TOKEN);
                let mut request = format!("{method} {path}");
                if let Some(dry_run) = path.strip_suffix("&cursor=") {
                    let text =
                        receive(send(&self.address, &format!("GET {dry_run}"), token).await).await;
                    request += json_lines(text.lines())[0]["cursor"].as_str().unwrap();
                }
                let text = receive(send(&self.address, &request, token).await).await;
                (text.split(' ').nth(1).unwrap().parse().unwrap(), text)
            }
            _ => panic!("{step} is neither a command nor a request"),
        };
        let text = text.replace(self.workers.place.path().to_str().unwrap(), "/var/lib/workers");
        Exchange { step: step.to_owned(), code, json: json_lines(text.lines()) }
    }

    /// The `# TYPE` lines of `/metrics`, and each metric with each of its labels.
    async fn metrics(&self) -> BTreeSet<String> {
        let text = receive(send(&self.address, "GET /metrics", CHANGE_TOKEN).await).await;
        let types = text.lines().filter(|line| line.starts_with("# TYPE")).map(str::to_owned);
        let series = text.lines().filter(|line| line.starts_with("handover_"));
        let labels = series.filter_map(|line| line.split_once('{')).flat_map(|(name, labels)| {
            let labels = labels.split(',').filter_map(|label| label.split_once('='));
            labels.map(move |(label, _)| format!("{name} {label}"))
        });
        types.chain(labels).collect()
    }

    /// All events so far, each under the name of its frame.
    fn events(&mut self) -> Value {
        while self.events.try_read_buf(&mut self.streamed).is_ok_and(|read| read > 0) {}
        let text = String::from_utf8_lossy(&self.streamed);
        let frames = text.split("event: ").skip(1).filter_map(|frame| {
            let (name, data) = frame.split_once("\ndata: ")?;
            // A keep-alive comment may follow the data.
            Some(serde_json::json!({ name: data.lines().next()?.parse::<Value>().ok()? }))
        });
        frames.collect()
    }
}

fn lines<T: Serialize>(values: impl IntoIterator<Item = T>) -> String {
    values.into_iter().map(|value| serde_json::to_string(&value).unwrap() + "\n").collect()
}

pub async fn record(worker: Build, program: PathBuf, name: &str) {
    let mut session = Session::start(worker.revision, &worker, &program).await;
    let (mut exchanges, mut is_settled) = (Vec::new(), false);
    for step in STEPS {
        if !is_settled {
            sleep(Duration::from_secs(3)).await;
        }
        exchanges.push(session.take(step).await);
        is_settled = !step.starts_with('!');
    }
    written().await;
    let metrics = session.metrics().await;
    let mut events: Vec<Value> = Vec::new();
    for event in session.events().as_array().unwrap() {
        if events.iter().all(|known| Match::Changing.covers("", event, known).is_err()) {
            events.push(event.clone());
        }
    }
    fixtures::write(&format!("{name}/session.jsonl"), lines(exchanges));
    fixtures::write(&format!("{name}/events.jsonl"), lines(events));
    fixtures::write(&format!("{name}/metrics"), Vec::from_iter(metrics).join("\n") + "\n");
}

/// Repeats `check` until it passes.
async fn eventually(mut check: impl AsyncFnMut() -> Result<(), String>) {
    let begun = Instant::now();
    while let Err(difference) = check().await {
        assert!(begun.elapsed() < SOON, "{difference}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// 466079c exported its documented histograms as summaries. The upgrade page lists the correction.
fn with_histograms(metrics: &str) -> String {
    let summaries =
        metrics.lines().filter_map(|it| it.strip_prefix("# TYPE ")?.strip_suffix(" summary"));
    summaries.fold(metrics.to_owned(), |metrics, name| {
        metrics
            .replace(&format!("{name} summary"), &format!("{name} histogram"))
            .replace(&format!("\n{name} quantile"), &format!("\n{name} le"))
            .replace(&format!("\n{name} "), &format!("\n{name}_bucket "))
    })
}

pub async fn replay(release: &'static str, worker: Build, program: PathBuf) {
    let mut differences = Vec::new();
    while let Err(difference) = try_replay(release, &worker, &program).await {
        differences.push(difference);
        assert!(differences.len() < 3, "{}", differences.join("\n"));
    }
}

/// Whether an answer shows a flow in the moment after it has resumed, when it has no timeline yet.
fn precedes_timeline(released: &Value, today: &Value) -> bool {
    let [released, today] = [released, today].map(|json| json.get(0).unwrap_or(json));
    let [released, today] = [released, today].map(|json| json.get("task").unwrap_or(json));
    released["timeline"].is_object() && today["timeline"].is_null() && today["state"] == "running"
}

/// Returns the difference if a command's answer has met that moment, because only a new session can
/// repeat a command. Panics at any other difference.
async fn try_replay(release: &'static str, worker: &Build, program: &Path) -> Result<(), String> {
    let recorded = |file| fixtures::read(&format!("{release}/operating/{file}"));
    let mut session = Session::start(release, worker, program).await;
    // A step of `flow/signal` fails with its worker's revision, which the timeline shows.
    let [then, now] = [release, worker.revision].map(|it| format!(r#""error":"{it}""#));
    for line in recorded("session.jsonl").replace(&then, &now).lines() {
        let released: Exchange = serde_json::from_str(line).unwrap();
        let compare = async |how: Match| {
            let today = session.take(&released.step).await;
            let verdict = match today.code == released.code {
                true => how.covers("", &released.json, &today.json),
                false => Err(format!("the code was {}", released.code)),
            };
            let is_early = precedes_timeline(&released.json, &today.json);
            (verdict.map_err(|it| format!("{it}\ntoday: {}", lines([today]))), is_early)
        };
        match released.step.starts_with('!') {
            true => match compare(Match::Changing).await {
                (verdict, true) => verdict?,
                (verdict, false) => verdict.unwrap(),
            },
            false => eventually(async || compare(Match::Settled).await.0).await,
        }
    }
    let released = with_histograms(&recorded("metrics"));
    eventually(async || {
        let today = session.metrics().await;
        let missing = released.lines().find(|line| !today.contains(*line));
        missing.map_or(Ok(()), |line| Err(format!("/metrics lacks {line}")))
    })
    .await;
    let released = json_lines(recorded("events.jsonl").lines());
    eventually(async || Match::Changing.covers("events", &released, &session.events())).await;
    Ok(())
}
