//! A worker's commands for dead letters, deleted actors and declared tasks. These came with 9ed75392.

use crate::Worker;
use crate::fifth::Account;
use crate::orders::SixthWork;

impl Worker {
    pub async fn obey_sixth(&self, work: SixthWork) -> anyhow::Result<String> {
        let node = &self.node;
        match work {
            SixthWork::Delete(id) => node.actor::<Account>(id).delete().await?,
            SixthWork::HasDeadLetter(name) => {
                return Ok(node.task(name).why().await?.text.contains("dead letter").to_string());
            }
            SixthWork::Retry(name) => node.task(name).retry().await?,
            SixthWork::Lock(name) => std::mem::forget(node.names().lock(&name).await?),
        }
        Ok(String::new())
    }
}
