//! The page in headless Chromium shows exactly the transcript, through a deploy and a kill.
//!
//! Calls to the browser block the test's thread, so the model and the load balancer need other threads.

use std::time::Duration;

use agent::cluster::Cluster;
use agent::model::Role::{self, Assistant, User};
use agent::stand_in;
use serde_json::{Value, json};

use crate::browser::{Browser, ENTER};
use crate::client::Client;
use crate::script::Script;
use crate::{assert_whole, cluster};

/// An expression for the role and the text of each turn on the page.
const TURNS: &str =
    "[...document.querySelectorAll('#turns p')].map((turn) => [turn.className, turn.textContent])";

struct Page(Browser);

impl Page {
    /// Takes a browser that runs already, since its start can starve the nodes of a small machine.
    fn open(browser: Browser, cluster: &Cluster) -> Self {
        browser.open(&format!("{}/#test", cluster.url()));
        browser.sees("#through", &["node-"]);
        Self(browser)
    }

    #[track_caller]
    fn shows(&self, turns: &[(Role, &str)]) {
        self.0.until(&format!("JSON.stringify({TURNS}) === JSON.stringify({})", json!(turns)));
    }

    /// Waits for so many further turns to begin, and returns all turns but the last.
    #[track_caller]
    fn ended_turns_after(&self, further: usize) -> Vec<(Role, String)> {
        let now = self.0.eval(&format!("{TURNS}.length"));
        self.0.until(&format!("{TURNS}.length >= {now} + {further}"));
        serde_json::from_value(self.0.eval(&format!("{TURNS}.slice(0, -1)"))).unwrap()
    }

    fn fact(&self, id: &str) -> Value {
        self.0.eval(&format!("document.getElementById('{id}').textContent"))
    }
}

/// The test is the model, so the deploy and the kill fall in mid-sentence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium: run .ci/system-tests"]
async fn the_page_shows_what_the_model_said_through_a_deploy_and_a_kill() {
    let browser = Browser::start();
    let mut model = Script::start().await;
    let mut cluster = cluster(model.url(), 2).await;
    let page = Page::open(browser, &cluster);

    model.asked("Go on with the next step.").await.tokens(&["Walk", " to", " Zü"]);
    page.shows(&[(Assistant, "Walk to Zü")]);
    let first_node = page.fact("through");
    cluster.deploy().await.unwrap();
    model.asked_last("Walk to Zü").await.tokens(&["rich", " 🥾", " <b>first</b>."]).finish("stop");
    model.asked("Go on with the next step.").await.tokens(&["Then", " turn"]).finish("length");
    model.asked("Then turn").await.tokens(&[" west"]);
    let one = (Assistant, "Walk to Zürich 🥾 <b>first</b>.");
    page.shows(&[one, (Assistant, "Then turn west")]);
    page.0.until(&format!("document.getElementById('through').textContent !== {first_node}"));
    assert_eq!(page.fact("corrections"), "0", "a deploy takes nothing back");
    assert_ne!(page.fact("moves"), "0");

    // The page drops the lost token before the model has said anything else.
    cluster.crash("test").await.unwrap();
    page.shows(&[one, (Assistant, "Then turn")]);
    model.asked("Then turn").await.tokens(&[" east", "."]).finish("stop");
    let two = (Assistant, "Then turn east.");
    page.shows(&[one, two]);
    assert_eq!(page.fact("corrections"), "1");

    page.0.click("#text", "");
    page.0.press(&format!("How far?{ENTER}"));
    model.asked("How far?").await.tokens(&["Very", " far."]).finish("stop");
    let all = [one, two, (User, "How far?"), (Assistant, "Very far.")];
    page.shows(&all);
    page.0.look("agent");

    page.0.reload();
    page.shows(&all);
    assert_eq!(page.0.errors(), [Value::Null; 0]);
}

/// Tokens flow here while the nodes come and go, and while the page reconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium: run .ci/system-tests"]
async fn the_page_misses_and_repeats_no_token_of_a_model_that_talks_on() {
    let browser = Browser::start();
    let model = stand_in::start(Duration::from_millis(20)).await.unwrap();
    let mut cluster = cluster(model, 1000).await;
    let page = Page::open(browser, &cluster);
    page.ended_turns_after(1);

    // Checked before the kill, whose snapshot would repair a gap.
    cluster.deploy().await.unwrap();
    assert_whole(&page.ended_turns_after(2));
    assert_eq!(page.fact("corrections"), "0", "a deploy takes nothing back");

    cluster.crash("test").await.unwrap();
    let shown = page.ended_turns_after(2);
    assert_whole(&shown);
    let task = Client::open(&cluster, "test").until(|seen| seen.turns.len() > shown.len()).await;
    assert_eq!(shown, task.turns[..shown.len()]);
    assert_eq!(page.0.errors(), [Value::Null; 0]);
}
