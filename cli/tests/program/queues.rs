//! An operator's day with the three processes of the demo, with Postgres and without.

use std::time::{Duration, Instant};

use serde_json::json;
use tokio::task::spawn_blocking;

use super::running::{Call, Ran, handover, pseudo_terminal};
use crate::demo::Demo;
use crate::support::PATIENCE;

/// The time in which every node obeys a pause. Until then, a node may take a task and hold it.
const PAUSE_DELAY: Duration = Duration::from_secs(1);

struct Operator(Demo);

impl Operator {
    fn call(&self, line: &str) -> Call {
        handover(&Vec::from_iter(line.split(' '))).at(&self.0.urls[1]).env("COLUMNS", "80")
    }

    async fn run(&self, line: &str) -> Ran {
        let ran = self.call(line).exits(0).await;
        let fits = ran.out.lines().all(|line| line.chars().count() <= 80);
        assert!(fits || line.contains("--json"), "too wide:\n{}", ran.out);
        ran
    }

    async fn sees(&self, line: &str, text: &str) -> Ran {
        let began = Instant::now();
        loop {
            let ran = self.run(line).await;
            if ran.has(text) || began.elapsed() > PATIENCE {
                return ran.says(text);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    async fn counts(&self, filter: &str, total: usize) {
        self.sees(&format!("tasks {filter} --json"), &format!("\"total\":{total}}}")).await;
    }

    async fn answers(&self, line: &str, answer: &str, code: i32) -> Ran {
        let ((keyboard, terminal), mut call) = (pseudo_terminal(), self.call(line));
        call.0.stdin(terminal.try_clone().unwrap()).stderr(terminal);
        rustix::io::write(&keyboard, answer.as_bytes()).unwrap();
        call.exits(code).await
    }

    async fn retries_failures(&self) {
        self.0.enqueue("email", 1, 20);
        self.counts("--kind email --state failed", 2).await;
        self.run("retry --kind email --dry-run").await.says("email/20").says("Found 2 tasks");
        self.run("retry --until 1h --yes").await.says("Found 0 tasks").warns("UTC");
        self.run("retry --kind emial --dry-run").await.warns("did you mean email?");
        self.call("retry --all").exits(2).await.warns("--yes");
        self.answers("retry --all", "\n", 1).await;
        self.answers("retry --kind email --since 1h", "y\n", 0).await.says("2 tasks got");
        self.counts("--kind email --state finished --since yesterday", 20).await;
        self.run("tasks email/ --sort time").await.says("ENDED (UTC)");
        self.run("show email/10").await.says("ended 20");
        let data = self.run("data email/10").await.json();
        assert_eq!(data["output"]["delivered_to"], "user10@example.com");
        self.call("data email/100").exits(4).await.warns("similar names");
    }

    async fn pauses_and_cancels(&self) {
        self.run("pause-kind imprt").await.warns("did you mean import?");
        self.run("resume-kind import").await.says("was not paused; did you mean imprt?");
        self.run("pause-kind import --reason outage").await.hides("Warning");
        tokio::time::sleep(PAUSE_DELAY).await;
        self.0.enqueue("import", 1, 18);
        self.sees("status", "PAUSED kind import for")
            .await
            .says("outage > handover resume-kind import");
        self.sees("kinds import", "import 18").await.says("PAUSED").hides("email");
        self.run("show import/1").await.says("key customer/2");
        self.run("data import/1 --json").await.says("<redacted>").hides("demo-secret");
        let cancelled = self.run("cancel --key customer/2 --state waiting --yes --json").await;
        assert_eq!(
            cancelled.json(),
            json!({ "total": 3, "changed": 3, "failed": 0, "errors": [] })
        );
        self.run("cancel --prefix import/1 --yes").await.says("8 tasks got");
        self.run("pause-key Customer/3").await.warns("no task has the key");
        self.run("resume-key Customer/3").await;
        self.run("pause-key customer/3").await;
        tokio::time::sleep(PAUSE_DELAY).await;
        self.run("resume-kind import").await.says("is resumed");
        self.counts("--kind import --state waiting", 2).await;
        self.run("why import/2").await.says("handover resume-key customer/3");
        self.run("resume-key customer/3").await;
        self.counts("--kind import --state waiting", 0).await;
    }

    async fn slows_a_provider(&self) {
        self.run("rate").await.says("No rate is set");
        self.run("rate geocoder 1/2s").await.says("is 1/2s");
        self.0.enqueue("geocode", 1, 1);
        self.sees("status", "geocoder 1/2s set for the cluster; 1 call waiting").await;
        self.counts("--kind geocode --state working", 1).await;
        self.run("pause --kind geocode --yes").await.warns("handover pause-kind geocode");
        self.sees("tasks --state paused", "geocode/1 geocode paused").await;
        self.run("resume --all --yes").await.says("1 task got");
        self.counts("--kind geocode --state working", 1).await;
        self.run("pause-kind geocode").await;
        self.sees("tasks --state held", "geocode/1 geocode held").await;
        self.run("rate geocoder off").await.says("is removed");
        assert_eq!(self.run("rate --json").await.json()["rates"], json!({}));
    }

    async fn steers_schedules(&self) {
        self.run("schedules").await.says("nightly-report 30 2 * * * Europe/Berlin").says("UTC, in");
        self.call("schedule run nightly").exits(4).await.warns("did you mean nightly-report?");
        self.run("schedule pause nightly-report").await;
        self.sees("schedules", "the schedule is paused").await;
        let started = self.run("schedule run nightly-report --json").await.json();
        self.sees("schedules", &format!("last {},", started["run"].as_str().unwrap())).await;
        self.run("schedule resume nightly-report").await;
        self.sees("schedules", "Berlin kind report next 20").await;
    }

    async fn works_a_day(&self) {
        self.0.enqueue("onboarding", 1, 1);
        Box::pin(self.retries_failures()).await;
        Box::pin(self.pauses_and_cancels()).await;
        Box::pin(self.slows_a_provider()).await;
        Box::pin(self.steers_schedules()).await;
        self.sees("tasks onboarding/ --state sleeping", "onboarding/1 onboarding sleeping").await;
        self.counts("onboarding/ --state working", 0).await;
        self.sees("kinds email --day", " 20 failed ·").await.says("in the last day").says("█");
    }
}

#[tokio::test]
async fn a_queue_is_operated_without_a_store_and_ctrl_c_ends_the_demo() {
    let mut operator = Operator(Demo::start(&["--idle"]));
    operator.works_a_day().await;
    operator.run("drain demo-1 --force").await;
    operator.0.wait_for("/api/overview", "the drained node is back at its address", |it| {
        it["last_hour"]["drains"] == 1 && it["nodes"][0]["state"] == "up"
    });
    assert!(operator.0.interrupt().success());
    handover(&["status"]).at(&operator.0.urls.join(",")).exits(69).await;
}

#[needs::postgres]
#[tokio::test]
async fn a_queue_is_operated_with_postgres() {
    let demo = spawn_blocking(|| Demo::with_postgres(&["--idle"])).await.unwrap();
    Operator(demo).works_a_day().await;
}
