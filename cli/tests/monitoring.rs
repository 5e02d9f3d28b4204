//! The dashboard and the alerts of `examples/monitoring`, in a real Prometheus that scrapes the demo.

use std::fs;
use std::process::{Command, Stdio};

use observer::child::Guard;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::demo::Demo;
use crate::demo::postgres::free_port;
use crate::support::{agent, answer, until};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/monitoring");
const ALL_NODES: &str = r#"job="demo""#;

fn read(file: &str) -> String {
    fs::read_to_string(format!("{FOLDER}/{file}")).unwrap()
}

fn alert_names() -> Vec<String> {
    read("alerts.yml").lines().filter_map(|it| Some(it.split_once("- alert: ")?.1.into())).collect()
}

struct Prometheus {
    _process: Guard,
    _folder: TempDir,
    address: String,
}

impl Prometheus {
    fn start(targets: &[&str]) -> Self {
        let (folder, address) = (TempDir::new().unwrap(), format!("127.0.0.1:{}", free_port()));
        let config = json!({
            "global": { "scrape_interval": "1s" },
            "rule_files": [format!("{FOLDER}/alerts.yml")],
            "scrape_configs": [{ "job_name": "demo", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(folder.path().join("config.yml"), config.to_string()).unwrap();
        let mut command = Command::new("prometheus");
        command.current_dir(&folder).stderr(Stdio::null());
        command.args([
            "--config.file=config.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address",
            &address,
        ]);
        Self { _process: Guard::group(&mut command).unwrap(), _folder: folder, address }
    }

    fn get(&self, path: &str, query: &str) -> Result<Value, String> {
        let request = agent().get(format!("http://{}/api/v1/{path}", self.address));
        let body = answer(request.query("query", query).call())?;
        Ok(serde_json::from_str::<Value>(&body).unwrap()["data"].take())
    }

    /// The sum of the query's series, of which one at least must have a number.
    fn total(&self, query: &str) -> Result<f64, String> {
        let data = self.get("query", query)?;
        let series = data["result"].as_array().unwrap().iter();
        let values = series.map(|it| it["value"][1].as_str().unwrap().parse::<f64>().unwrap());
        values.filter(|it| !it.is_nan()).reduce(|a, b| a + b).ok_or_else(|| "no data".into())
    }

    fn wait_for(&self, query: &str) {
        until(query, || self.total(query));
    }
}

/// Fills in the variables, as Grafana does.
fn filled(query: &str, nodes: &str) -> String {
    query.replace(r#"job="$job""#, nodes).replace("$kind", ".+").replace("$__rate_interval", "5m")
}

fn check_dashboard(prometheus: &Prometheus, one_node: &str) {
    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).unwrap();
    for variable in &dashboard["templating"]["list"].as_array().unwrap()[1..] {
        let call = variable["query"].as_str().unwrap().strip_prefix("label_values(").unwrap();
        let (series, label) = call.trim_end_matches(')').rsplit_once(", ").unwrap();
        let data = prometheus.get("query", &filled(series, ALL_NODES)).unwrap();
        assert!(data["result"][0]["metric"][label].is_string(), "{variable}: {data}");
    }
    let panels = dashboard["panels"].as_array().unwrap();
    for target in panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap()) {
        let query = target["expr"].as_str().unwrap();
        until(query, || {
            let of_all = prometheus.total(&filled(query, ALL_NODES))?;
            // One node's cluster-wide gauges must give the same picture as those of all three.
            let expected = match query.contains("handover_cluster_") {
                true => prometheus.total(&filled(query, &format!("instance={one_node:?}")))?,
                false => of_all,
            };
            let is_right = expected > 0.0 && (of_all - expected).abs() < expected / 4.0;
            is_right.then_some(()).ok_or(format!("{of_all} from all nodes, {expected} from one"))
        });
    }
}

fn check_alerts(prometheus: &Prometheus) {
    let loaded = prometheus.get("rules", "").unwrap();
    let rules = loaded["groups"][0]["rules"].as_array().unwrap();
    assert_eq!(rules.len(), alert_names().len());
    for query in rules.iter().map(|rule| rule["query"].as_str().unwrap()) {
        prometheus.get("query", query).unwrap();
        // With `bool`, a rule yields its series on either side of the threshold.
        prometheus.wait_for(&query.replace(" > ", " > bool "));
    }
}

#[test]
#[ignore = "needs Prometheus: run .ci/system-tests"]
fn every_query_has_data_and_counts_each_task_once() {
    let mut demo = Demo::with_postgres(&["--idle"]);
    let targets = demo.urls.each_ref().map(|url| url.trim_start_matches("http://"));
    let prometheus = Prometheus::start(&targets);
    demo.post("/api/controls/rate?key=geocoder&rate=1/min", &[]).unwrap();
    demo.post("/api/controls/pause?kind=import", &[]).unwrap();
    for (kind, count) in [("geocode", 1), ("onboarding", 1), ("email", 9)] {
        demo.enqueue(kind, 1, count);
    }
    // A rate needs a sample from before the event, and any node may take the next task.
    prometheus.wait_for(r#"count(handover_failed_attempts_total{kind="email"}) == 3"#);
    let mut numbers = (10..).step_by(10);
    until("a node's histogram has grown", || {
        demo.enqueue("email", numbers.next().unwrap(), 2);
        prometheus.total("rate(handover_queue_wait_seconds_count[5m]) > 0")
    });
    // Only tasks that lack a node count for an autoscaler.
    demo.wait_for("/api/overview", "the emails have started", |it| {
        it["kinds"]["email"]["waiting"] == 0
    });
    // If the flow's first sleep ended on a cordoned cluster, no task would be sleeping.
    demo.wait_for("/api/task?name=onboarding/1", "the flow waits for its signal", |it| {
        it["why"]["reason"] == "waits_for_signal"
    });
    for node in ["demo-1", "demo-2", "demo-3"] {
        demo.post("/api/node/cordon", &[("node", node)]).unwrap();
    }
    demo.enqueue("onboarding", 2, 4);
    // Not right after the pause: a poll that began before it may still take imports, and hold them.
    demo.enqueue("import", 1, 7);
    prometheus.wait_for(r#"max(handover_cluster_backlog{kind="onboarding"}) == 4"#);
    prometheus.wait_for(r#"max(handover_cluster_kind_tasks{kind="import",state="waiting"}) == 7"#);
    prometheus.wait_for(r#"max(handover_cluster_backlog{kind="import"}) == 0"#);

    check_dashboard(&prometheus, targets[0]);
    check_alerts(&prometheus);

    demo.kill_database();
    let text = until("the backlog is unknown", || {
        let text = answer(agent().get(format!("{}/metrics", demo.urls[0])).call())?;
        if text.contains("\nhandover_cluster_backlog_unknown 1\n") { Ok(text) } else { Err(text) }
    });
    assert!(!text.contains("handover_cluster_backlog{"), "{text}");
}

#[test]
#[ignore = "needs Prometheus: run .ci/system-tests"]
fn every_alert_fires_and_stays_quiet() {
    let cases = read("alerts.test.yml");
    for name in alert_names() {
        assert!(cases.matches(&format!("alertname: {name}")).count() >= 2, "{name} lacks a case");
    }
    let mut promtool = Command::new("promtool");
    let output =
        promtool.args(["test", "rules", "alerts.test.yml"]).current_dir(FOLDER).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}
