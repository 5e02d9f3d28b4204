//! Calls to the processes that serve names, and what became of each.

use std::sync::Arc;
use std::time::Duration;

use handover::Node;
use handover::errors::{MailError, RegisterNameError};
use handover::names::{Names, Process};
use rand::RngExt;
use tokio::time::sleep;

use crate::host::Site;
use crate::planted::Planted;

/// Whose answer it is, and to what.
pub(crate) type Answer = (String, u64);

/// What became of a call.
#[derive(Debug, Default)]
pub(crate) struct Call {
    /// Who was asked, and what came of it; none if the caller was gone by then.
    pub(crate) came: Option<(String, Result<Answer, MailError>)>,
    /// Whether a process got to see it, whichever.
    pub(crate) served: bool,
}

/// Registers a name and serves it. An answer takes a while, so that something can come between.
pub(crate) async fn serve(
    site: Arc<Site>,
    names: &Names,
    name: &str,
) -> Result<Process, RegisterNameError> {
    let wrong = site.planted == Some(Planted::WrongName);
    let answers_as = if wrong { "another" } else { name }.to_owned();
    let handler = move |question: u64| {
        site.told().calls.entry(question).or_default().served = true;
        let answer = (answers_as.clone(), question);
        async move {
            sleep(Duration::from_millis(question % 50)).await;
            answer
        }
    };
    names.process(name, &(), handler).await
}

/// Asks one after the other.
pub(crate) async fn ask(site: Arc<Site>, node: Node) {
    let names = node.names();
    loop {
        let (number, question, ms) = {
            let mut rng = rand::rng();
            (rng.random_range(0..site.holding.count), rng.random(), rng.random_range(1..1_000))
        };
        let name = format!("process-{number:03}");
        let came = names.call(&name, question).await;
        site.told().calls.entry(question).or_default().came = Some((name, came));
        sleep(Duration::from_millis(ms)).await;
    }
}
