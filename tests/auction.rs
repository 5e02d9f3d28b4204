//! The auction of the examples: in trials, and over HTTP on three real nodes.

#![cfg(feature = "testing")]
#![allow(clippy::unwrap_used, clippy::module_inception, unreachable_pub)]

#[path = "../examples/auction/auction.rs"]
mod auction;
#[path = "../examples/auction/shop.rs"]
mod shop;

use std::process::Stdio;
use std::time::Duration;

use handover::errors::MailError;
use handover::testing::ActorTrial;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use self::auction::{Auction, Bid, Order, TooLow};
use self::shop::Shop;

const HOUR: Duration = Duration::from_secs(3600);

fn bid(bidder: &str, cents: u64) -> Bid {
    Bid { bidder: bidder.to_owned(), cents }
}

// ANCHOR: trial
#[test]
fn highest_bid_is_charged_once() {
    let trial = ActorTrial::new(|_| Auction(HOUR), "vase")
        .with(|effects| Order(Shop::new(move |key, request| effects.keyed(key, request))));

    let mut auction = trial.start(); // step by step, in virtual time
    assert_eq!(auction.ask(bid("a", 700)), Ok(Ok(())));
    auction.crash();
    assert_eq!(auction.ask(bid("b", 500)), Ok(Err(TooLow(700))));
    auction.advance(HOUR);
    assert!(matches!(auction.ask(bid("b", 900)), Err(MailError::Closed { .. })));
    assert_eq!((auction.state(), auction.events().len()), (Some(bid("a", 700)), 1));

    let trial = trial.ask_after(Duration::ZERO, bid("a", 500)).ask_after(HOUR / 2, bid("b", 700));
    let report = trial.then_wait(HOUR).assert_survives(); // with a fault at every await
    assert_eq!(report.undisturbed.effects, ["charge b 700", "ship to b"]);
}
// ANCHOR_END: trial

async fn request(address: &str, method: &str, header: &str, body: &str) -> BufReader<TcpStream> {
    let (mut stream, len) = (TcpStream::connect(address).await.unwrap(), body.len());
    let text = format!(
        "{method} /auctions/vase HTTP/1.0\r\n{header}\r\ncontent-length: {len}\r\n\r\n{body}"
    );
    stream.write_all(text.as_bytes()).await.unwrap();
    BufReader::new(stream)
}

async fn rest(mut response: BufReader<TcpStream>) -> String {
    let mut text = String::new();
    response.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test]
async fn spectator_resumes_over_http_while_the_auction_moves() {
    let mut command = tokio::process::Command::new(observer::child::example("auction"));
    let mut example = command.arg("10").stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(example.stdout.take().unwrap()).lines();
    let show = async {
        let first = lines.next_line().await.unwrap().unwrap();
        let address = first.split('/').nth(2).unwrap();
        let post = async |cents| {
            let body = serde_json::to_string(&bid("a", cents)).unwrap();
            rest(request(address, "POST", "content-type: application/json", &body).await).await
        };
        assert!(post(500).await.ends_with("you lead"));
        let mut watching = request(address, "GET", "last-event-id: junk", "").await.lines();
        let id = loop {
            if let Some(id) = watching.next_line().await.unwrap().unwrap().strip_prefix("id: ") {
                break id.to_owned();
            }
        };
        assert!(post(700).await.ends_with("you lead"));
        assert!(post(600).await.ends_with("bid more than 700"));

        let text = rest(request(address, "GET", &format!("last-event-id: {id}"), "").await).await;
        let data = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("data: ")));
        let [event, last, r#"{"type":"closed"}"#] = data[..] else { panic!("{text}") };
        assert!(event.ends_with(r#""event":{"bidder":"a","cents":700}}"#), "{text}");
        assert!(last.ends_with(r#""state":{"bidder":"a","cents":700}}"#), "{text}");
        assert!(text.contains("id: end\n"), "{text}");
        let again = rest(request(address, "GET", "last-event-id: end", "").await).await;
        assert!(again.contains(" 204 "), "{again}");
        assert!(post(900).await.ends_with("the auction is over"));
        for said in ["bid:", "a worker has stopped, and 1 auction", "charge a 700", "ship to a"] {
            let line = lines.next_line().await.unwrap().unwrap();
            assert!(line.starts_with(said), "{line}");
        }
    };
    tokio::time::timeout(Duration::from_secs(90), show).await.unwrap();
}
