//! The onboarding itself.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use handover::prelude::*;

use super::providers::Providers;

pub(crate) const APPROVED: Signal<bool> = Signal::new("approved");

pub(crate) struct Onboard<P> {
    pub(crate) providers: P,
    pub(crate) day: Duration,
}

impl<P: Providers> Flow for Onboard<P> {
    const KIND: &'static str = "onboard";
    type Args = String;
    type Output = bool;

    async fn run(&self, f: &mut FlowCx, email: &String) -> Result<bool> {
        let Self { providers: api, day } = self;
        let id = f.step("account", |s| api.create_account(email, s.key())).await?;
        f.step("charge", |s| api.charge(id, s.key())).await?;
        let pages = f.repeat("import", 0).run(async |mut f, page| {
            let next = f.step("page", |s| api.import_page(id, page, s.key())).cheap().await?;
            Ok(next.map_or(Break(()), Continue))
        });
        pages.await?;
        if f.signal("approval", APPROVED).within(*day * 90).or_none().await? != Some(true) {
            f.step("refund", |s| api.refund(id, s.key())).await?;
            return Ok(false);
        }
        f.sleep("first day", *day).await?;
        f.step("mail", |s| api.mail(id, s.key())).await?;
        Ok(true)
    }
}
