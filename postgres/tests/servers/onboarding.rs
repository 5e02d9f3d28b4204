//! The example `onboarding`: in virtual time, as its author would test it, and as real processes.

#[path = "../../examples/onboarding/flow.rs"]
mod flow;
#[path = "../../examples/onboarding/providers.rs"]
mod providers;

use std::collections::BTreeSet;
use std::time::Duration;

use handover::testing::{Effects, Trial};
use observer::child::Watched;

use self::flow::{APPROVED, Onboard};
use crate::examples::start_example;
use crate::support::{Server, until};

const DAY: Duration = Duration::from_secs(24 * 3600);

impl providers::Providers for Effects {
    async fn request(&self, key: String, what: String) -> handover::Result<()> {
        self.keyed(key, what).await
    }
}

fn trial() -> Trial<Onboard<Effects>> {
    Trial::new(|providers| Onboard { providers, day: DAY }, "a@example.com".to_owned())
}

#[test]
fn onboarding_survives_every_fault() {
    let report = trial().signal_after(DAY, APPROVED, true).assert_survives();
    assert_eq!(report.undisturbed.output, Ok(true));
}

#[test]
fn onboarding_without_an_approval_is_refunded() {
    let mut run = trial().start();
    run.run_to("approval");
    run.advance(89 * DAY);
    assert!(run.effects().last().unwrap().starts_with("page"));
    assert_eq!(run.finish(), Ok(false));
    assert!(run.effects().last().unwrap().starts_with("refund"));
}

/// Waits until one of the nodes has begun the onboarding, and returns that node first.
async fn owner_first(mut one: Watched, mut other: Watched) -> (Watched, Watched) {
    let is_one = tokio::select! {
        line = one.line_with("account") => line.map(|_| true),
        line = other.line_with("account") => line.map(|_| false),
    };
    if is_one.unwrap() { (one, other) } else { (other, one) }
}

#[needs::postgres]
#[tokio::test]
async fn onboarding_charges_and_mails_once_through_a_kill_a_deploy_and_an_outage() {
    let server = Server::new().await;
    let node = async |revision| {
        let mut node = start_example("onboarding", &server, &[("HANDOVER_REVISION", revision)]);
        node.line_with("ready").await.unwrap();
        node
    };
    let has = async |row| {
        server.number(&format!("select count(*) from handover.tasks where {row}")).await == 1
    };
    // Both run before the kill. The death of a peer without a link is noticed only after `alone_after`.
    let (one, other) = (node("1").await, node("1").await);
    server.execute("select handover.start('onboard/1', 'onboard', '\"a@example.com\"')").await;
    let (mut first, mut second) = owner_first(one, other).await;
    let charge = first.line_with("charge").await.unwrap();
    let mut said = first.stop(rustix::process::Signal::KILL).await.unwrap();
    assert_eq!(
        second.line_with("charge").await.unwrap(),
        charge,
        "the repeated request has the same key"
    );

    let mut old = second;
    for revision in ["2", "3"] {
        let (page, new) = tokio::join!(old.line_with("page"), node(revision));
        page.unwrap();
        said.extend(
            std::mem::replace(&mut old, new).stop(rustix::process::Signal::TERM).await.unwrap(),
        );
    }
    old.line_with("page 9").await.unwrap();
    said.extend(old.stop(rustix::process::Signal::TERM).await.unwrap());
    let idle = node("3").await;
    until("the flow waits in the store", async || has("awaits = '{approved}'").await).await;
    said.extend(idle.stop(rustix::process::Signal::KILL).await.unwrap());

    server.execute("select handover.signal('onboard/1', 'approved', 'true')").await;
    let last = node("3").await;
    until("the flow has finished", async || has("stage = 'finished'").await).await;
    said.extend(last.stop(rustix::process::Signal::TERM).await.unwrap());
    let requests = |verb| said.iter().filter(move |line| line.starts_with(verb));
    let counts = ["account", "charge", "page", "refund", "mail"]
        .map(|verb| (requests(verb).count(), BTreeSet::from_iter(requests(verb)).len()));
    assert_eq!(
        counts,
        [(1, 1), (2, 1), (10, 10), (0, 0), (1, 1)],
        "requests and their distinct keys"
    );
}
