//! The code of docs/guides/fencing.md.

use handover::prelude::*;

async fn pay(cx: &Cx, invoice: u64, cents: u64) -> Result<()> {
    // ANCHOR: key
    let key = cx.effect_key("charge", invoice); // in a flow's step: s.key()
    charge(cents, &key).await?;
    // ANCHOR_END: key
    Ok(())
}

async fn charge(_cents: u64, _key: &str) -> Result<()> {
    Ok(())
}
