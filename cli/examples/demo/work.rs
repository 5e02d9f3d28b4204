//! The demo's kinds of tasks. They sleep where real tasks would work.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use handover::Error;
use handover::controls::Rate;
use handover::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

/// Has many steps. Each customer runs two imports at a time, so a backlog forms.
pub(crate) struct Import;

#[derive(Serialize, Deserialize)]
pub(crate) struct Catalogue {
    pub(crate) customer: u64,
    pub(crate) pages: u64,
    pub(crate) api_key: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Imported {
    pages: u64,
    rows: u64,
}

impl Task for Import {
    const KIND: &'static str = "import";
    type Args = Catalogue;
    type State = Imported;
    type Output = Imported;

    async fn step(
        &self,
        cx: &mut Cx,
        from: &Catalogue,
        done: &mut Imported,
    ) -> Result<Step<Imported>> {
        sleep(Duration::from_millis(500)).await;
        if from.customer == 3 && done.pages == 5 && cx.attempt() == 1 {
            return Err(Error::retry("the supplier answered 503 Service Unavailable"));
        }
        (done.pages, done.rows) = (done.pages + 1, done.rows + 250);
        cx.progress(done.pages, from.pages);
        Ok(if done.pages < from.pages { Step::More } else { Step::Done(done.clone()) })
    }
}

/// Fails for a full mailbox, and succeeds when an operator retries it.
pub(crate) struct Email {
    /// Stands in for the mail server's memory, because a failed step cannot change its state.
    pub(crate) bounces: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Mail {
    pub(crate) to: String,
    pub(crate) mailbox_full: bool,
}

impl Task for Email {
    const KIND: &'static str = "email";
    type Args = Mail;
    type State = ();
    type Output = Value;

    async fn step(&self, cx: &mut Cx, mail: &Mail, (): &mut ()) -> Result<Step<Value>> {
        sleep(Duration::from_millis(300)).await;
        let bounce = self.bounces.join(&mail.to);
        if mail.mailbox_full && fs::remove_file(&bounce).is_err() {
            fs::write(bounce, "")?;
            return Err(Error::fatal(format!("552 the mailbox of <{}> is full", mail.to)));
        }
        Ok(Step::Done(json!({ "delivered_to": mail.to, "message_id": cx.run().uuid })))
    }
}

/// Calls a provider that allows the whole cluster ten calls a second.
pub(crate) struct Geocode;

impl Task for Geocode {
    const KIND: &'static str = "geocode";
    type Args = u64;
    type State = u64;
    type Output = Value;

    async fn step(&self, cx: &mut Cx, addresses: &u64, done: &mut u64) -> Result<Step<Value>> {
        cx.throttle("geocoder", Rate::per_second(10)).await?;
        *done += 1;
        cx.progress(*done, *addresses);
        Ok(if *done < *addresses { Step::More } else { Step::Done(json!({ "located": done })) })
    }
}

const CONFIRMED: Signal<bool> = Signal::new("confirmed");

/// Sleeps, and then waits for a signal.
pub(crate) struct Onboarding;

impl Flow for Onboarding {
    const KIND: &'static str = "onboarding";
    type Args = u64;
    type Output = Value;

    async fn run(&self, f: &mut FlowCx, &user: &u64) -> Result<Value> {
        let account =
            f.step("create account", |_| async move { Ok(format!("account-{user}")) }).await?;
        f.sleep("wait before asking", Duration::from_secs(10)).await?;
        let answer = f.signal("confirmation", CONFIRMED).within(Duration::from_secs(1800));
        let confirmed = answer.or_none().await?.unwrap_or(false);
        Ok(json!({ "account": account, "confirmed": confirmed }))
    }
}

/// Starts a child for each region, and adds up their results.
pub(crate) struct Report;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Scope {
    region: Option<String>,
}

impl Task for Report {
    const KIND: &'static str = "report";
    type Args = Scope;
    type State = u64;
    type Output = u64;

    async fn step(&self, cx: &mut Cx, scope: &Scope, done: &mut u64) -> Result<Step<u64>> {
        if let Some(region) = &scope.region {
            let shops = 2 * region.len() as u64;
            sleep(Duration::from_secs(1)).await;
            *done += 1;
            cx.progress(*done, shops);
            return Ok(if *done < shops { Step::More } else { Step::Done(shops * 1250) });
        }
        let (mut children, mut sales) = (Vec::new(), 0);
        for region in ["americas", "asia", "europe"] {
            children.push(cx.child::<Self>(region, Scope { region: Some(region.into()) }).await?);
        }
        for child in &children {
            sales += cx.wait(child).await?;
        }
        Ok(Step::Done(sales))
    }
}

/// Has steps that outlast the drain budget, which `handover can-stop` reports.
pub(crate) struct Transcode;

impl Task for Transcode {
    const KIND: &'static str = "video-transcoding-high-resolution";
    type Args = u64;
    type State = u64;
    type Output = ();

    async fn step(&self, cx: &mut Cx, scenes: &u64, done: &mut u64) -> Result<Step<()>> {
        cx.progress(*done, *scenes);
        sleep(2 * crate::node::DRAIN_BUDGET).await;
        *done += 1;
        Ok(if *done < *scenes { Step::More } else { Step::Done(()) })
    }
}
