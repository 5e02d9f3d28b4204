//! A client's transcript is exactly right while real processes are deployed and killed.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "../../../../cli/tests/browser/mod.rs"]
mod browser;
mod client;
mod page;
mod script;

use std::time::Duration;

use agent::cluster::{Cluster, Settings};
use agent::model::Role::{self, Assistant, User};
use agent::{sse, stand_in};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use serde_json::json;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use self::client::Client;
use self::script::Script;

/// For anything that is waited for.
const PATIENCE: Duration = Duration::from_secs(60);

/// Three nodes, and the conversation `test`.
async fn cluster(model_url: String, answers: u64) -> Cluster {
    let program = env!("CARGO_BIN_EXE_agent").into();
    let settings = Settings { program, port: 0, model_url, model: "any".into() };
    let cluster = Cluster::start(settings).await.unwrap();
    let begun = cluster.put("/chat/test", &json!({"text": "Count.", "answers": answers})).await;
    assert_eq!(begun.unwrap(), StatusCode::NO_CONTENT);
    cluster
}

/// Each turn is a whole answer of the stand-in, in which no word is missing or repeated.
#[track_caller]
fn assert_whole(turns: &[(Role, String)]) {
    for (_, answer) in turns {
        let words: Vec<String> = answer.split(' ').map(str::to_owned).collect();
        let fits = |(place, word)| stand_in::choices(place).contains(word);
        assert!(words.iter().enumerate().all(fits), "{answer}");
        assert!(stand_in::choices(words.len()).is_empty(), "{answer}");
    }
}

/// The test is the model here, so the deploy and the crash are sure to fall in mid-sentence.
#[tokio::test]
async fn a_deploy_loses_no_token_and_a_crash_leaves_no_mix() {
    let mut model = Script::start().await;
    let mut cluster = cluster(model.url(), 2).await;
    let mut client = Client::open(&cluster, "test");
    let (one, two) = ((Assistant, "Eins, zwölf, drei."), (Assistant, "Then four"));

    model.asked("Go on with the next step.").await.tokens(&["Eins,", " zw"]);
    client.shows(&[(Assistant, "Eins, zw")]).await;
    cluster.deploy().await.unwrap();
    model.asked_last("Eins, zw").await.tokens(&["ölf,", " drei."]).finish("stop");
    model.asked("Go on with the next step.").await.tokens(&["Then", " four"]).finish("length");
    model.asked("Then four").await.tokens(&[" cats"]);
    let seen = client.shows(&[one, (Assistant, "Then four cats")]).await;
    assert_eq!(seen.snapshots, 1, "the events alone carry a client through a deploy");
    assert!(seen.streams >= 2, "the client's own node was replaced too");

    // The new text is as long as the lost one: a count of events would not tell them apart.
    cluster.crash("test").await.unwrap();
    model.asked(two.1).await.tokens(&[" dogs", " bark"]);
    let two = (Assistant, "Then four dogs bark");
    assert_eq!(client.shows(&[one, two]).await.corrections, [1], "the last turn alone is redone");

    // A message interrupts, counts once, and survives a crash right after it was confirmed.
    let say = "/chat/test/messages/m-1";
    for _ in 0..2 {
        assert_eq!(cluster.put(say, &"Stop\n\n✋").await.unwrap(), StatusCode::NO_CONTENT);
    }
    model.asked("Stop\n\n✋").await;
    cluster.deploy().await.unwrap(); // two kills in a row would put the task on trial
    model.asked_last("Stop\n\n✋").await;
    let say = cluster.put("/chat/test/messages/m-2", &"Well?").await;
    assert_eq!(say.unwrap(), StatusCode::NO_CONTENT);
    model.asked("Well?").await;
    cluster.crash("test").await.unwrap();

    // A model that fails in mid-answer costs that step.
    let said = [one, two, (User, "Stop\n\n✋"), (User, "Well?")];
    model.asked("Well?").await.tokens(&["No"]);
    client.shows(&[&said[..], &[(Assistant, "No")]].concat()).await;
    model.break_off();
    model.asked("Well?").await.tokens(&["Yes."]).finish("stop");
    let all = [&said[..], &[(Assistant, "Yes.")]].concat();
    assert_eq!(client.shows(&all).await.corrections, [1, 4]);
    Client::open(&cluster, "test").shows(&all).await;
}

#[tokio::test]
async fn a_client_that_is_away_catches_up_with_what_the_task_has_now() {
    let mut model = Script::start().await;
    let mut cluster = cluster(model.url(), 1).await;
    let mut present = Client::open(&cluster, "test");
    model.asked("Go on with the next step.").await.tokens(&["a"]).finish("length");
    let early = present.shows(&[(Assistant, "a")]).await;

    // It has seen a token of a step that then failed, and another token has taken that number.
    model.asked("a").await.tokens(&["x"]);
    let misled = present.shows(&[(Assistant, "ax")]).await;
    model.break_off();
    model.asked("a").await.tokens(&["b", "c"]).finish("length");
    present.shows(&[(Assistant, "abc")]).await;
    Client::resume(&cluster, "test", misled).shows(&[(Assistant, "abc")]).await;

    // It has missed a few events, which the backlog has.
    let seen = Client::resume(&cluster, "test", early.clone()).shows(&[(Assistant, "abc")]).await;
    assert_eq!(seen.snapshots, early.snapshots);

    // It has missed more events than a move takes along.
    let long = format!("abc{}", "d".repeat(1100));
    model.asked("abc").await.tokens(&["d"; 1100]);
    present.shows(&[(Assistant, &long)]).await;
    cluster.deploy().await.unwrap();
    let seen = Client::resume(&cluster, "test", early.clone()).shows(&[(Assistant, &long)]).await;
    assert_eq!(seen.snapshots, early.snapshots + 1);

    // From now on each request to the model fails at once, so the task is nearly always in backoff.
    model.asked_last(&long).await.tokens(&["e"]);
    present.shows(&[(Assistant, &format!("{long}e"))]).await;
    drop(model);
    present.shows(&[(Assistant, &long)]).await;
    Client::open(&cluster, "test").shows(&[(Assistant, &long)]).await;
}

/// Tokens flow here while the nodes come and go.
#[tokio::test]
async fn the_stand_in_talks_on_through_a_deploy_and_a_crash() {
    let model = stand_in::start(Duration::from_millis(10)).await.unwrap();
    let mut cluster = cluster(model, 1000).await;
    let mut client = Client::open(&cluster, "test");

    client.until(|seen| !seen.turns.is_empty()).await;
    cluster.deploy().await.unwrap();
    let turns = client.until(|_| true).await.turns.len();
    let seen = client.until(|seen| seen.turns.len() > turns + 1).await;
    assert_eq!(seen.corrections, [0; 0], "a deploy takes nothing back");
    assert_whole(&seen.turns[..=turns]);

    cluster.crash("test").await.unwrap();
    let turns = client.until(|_| true).await.turns.len() + 1;
    let seen = client.until(|seen| seen.turns.len() > turns).await;
    let fresh = Client::open(&cluster, "test").until(|seen| seen.turns.len() > turns).await;
    assert_eq!(seen.turns[..turns], fresh.turns[..turns]);
    assert_whole(&seen.turns[..turns]);

    for (path, body, status) in [
        ("/chat/a%20b", json!({"text": "x", "answers": 1}), StatusCode::BAD_REQUEST),
        ("/chat/long", json!({"text": "x", "answers": 9999}), StatusCode::BAD_REQUEST),
        ("/chat/test/messages/1", json!(" "), StatusCode::BAD_REQUEST),
        ("/chat/test/messages/1", json!("x".repeat(3001)), StatusCode::BAD_REQUEST),
        ("/chat/none/messages/1", json!("x"), StatusCode::NOT_FOUND),
    ] {
        assert_eq!(cluster.put(path, &body).await.unwrap(), status, "{path}");
    }
    let resume = Request::get(format!("{}/chat/test/events?from=nonsense", cluster.url()));
    let refused = sse::send(resume.body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
}

/// Nodes look for a killed peer at its port, and the system may give that port to a node of another show.
#[tokio::test]
async fn two_shows_on_one_machine_stay_apart() {
    let model = stand_in::start(Duration::from_millis(10)).await.unwrap();
    let (mut first, second) = tokio::join!(cluster(model.clone(), 0), cluster(model, 0));
    let freed = loop {
        let before = first.gossip();
        first.crash("test").await.unwrap();
        let killed = before.into_iter().find(|at| !first.gossip().contains(at));
        // Another process may have been quicker.
        if let Some(killed) = killed
            && let Ok(socket) = UdpSocket::bind(killed).await
        {
            break socket;
        }
    };

    let mut datagram = vec![0; 1 << 16];
    let refused = async {
        loop {
            let len = freed.recv(&mut datagram).await.unwrap();
            freed.send_to(&datagram[..len], second.gossip()[0]).await.unwrap();
            let overview = second.get("/admin/api/overview").await.unwrap();
            assert_eq!(overview["nodes"].as_array().unwrap().len(), 3, "{overview:#}");
            if overview["troubles"].to_string().contains("stranger") {
                break;
            }
        }
    };
    timeout(PATIENCE, refused).await.expect("the second show refuses the first one's datagrams");
}
