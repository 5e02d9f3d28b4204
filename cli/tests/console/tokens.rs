//! The page with each of the three tokens. The demo has none, so this test starts its own node.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use handover::{Cx, Node, Result, Step, Task, Timing};
use handover_admin::Admin;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::browser::{Browser, ENTER};
use crate::support::cluster_name;

const READ: &str = "a-token-that-only-reads";
const CHANGE: &str = "a-token-that-also-changes";
const DATA: &str = "a-token-that-shows-data";

struct Busy;

impl Task for Busy {
    // Every JavaScript object inherits a property with this name.
    const KIND: &'static str = "constructor";
    type Args = String;
    type State = ();
    type Output = ();

    async fn step(&self, _: &mut Cx, _: &String, (): &mut ()) -> Result<Step<()>> {
        tokio::time::sleep(Duration::from_millis(200)).await;
        Ok(Step::More)
    }
}

/// Starts a node whose only slot is taken. Returns it with the address of its page.
async fn full_node() -> Result<(Node, SocketAddr)> {
    let (loopback, mut timing) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Timing::default());
    timing.solo_after = Duration::from_millis(300);
    let builder = Node::builder(cluster_name()).node_id("solo").listen(loopback).timing(timing);
    let node = builder.max_running(1).in_memory().task(Busy).start().await?;
    node.wait_ready().await?;
    node.run::<Busy>("busy", "confidential".to_owned()).await?;
    let admin = Admin::new(&node).read_token(READ).change_token(CHANGE).data_token(DATA);
    let listener = TcpListener::bind(loopback).await?;
    let address = listener.local_addr()?;
    tokio::spawn(handover_admin::serve(listener, admin.show_data(|_| {}).router()?));
    Ok((node, address))
}

#[test]
#[ignore = "needs Chromium: run .ci/system-tests"]
fn each_token_unlocks_only_its_own_controls() {
    let page = Browser::start();
    let runtime = Runtime::new().unwrap();
    let (_node, address) = runtime.block_on(Box::pin(full_node())).unwrap();
    let go = |route| page.open(&format!("http://{address}/#/{route}"));
    let enter = |token| {
        page.sees("[type=password]:focus", &[]);
        page.press(&format!("{token}{ENTER}"));
    };

    go("");
    enter(READ);
    page.sees(".advice code", &["max_running"]);
    assert_eq!(page.eval("document.body.innerText.includes('`')"), false);
    page.look("advice");
    for (route, button) in [("kinds", "Pause…"), ("keys", "Set a rate…"), ("tasks", "Cancel…")]
    {
        go(route);
        page.sees("button[aria-disabled]", &[button]);
        page.until("!document.querySelector('main button:not([aria-disabled])')");
        page.click("main button", button);
        page.sees(".toast", &["read-only"]);
    }
    page.look("read-only");

    page.click("button", "switch token");
    enter(CHANGE);
    page.click("tbody a", "busy");
    page.click("button", "Show data");
    enter("not-a-token-of-this-node");
    page.sees("dialog .failed", &["token"]);
    page.look("data-token");
    enter(DATA);
    page.sees(".json", &["confidential"]);
    page.click("button", "Pause");
    page.sees(".standing", &["paused"]);
    let kept = page.eval(
        "[location.href, {...sessionStorage}, {...localStorage},
          [...document.querySelectorAll('input')].map((it) => it.value)]",
    );
    assert!(!kept.to_string().contains(DATA), "{kept}");

    page.click("button", "Forget token");
    enter(READ);
    page.click("button", "Show data");
    page.sees("dialog", &["Enter the data token"]);
    assert_eq!(page.errors(), [] as [Value; 0]);
}
