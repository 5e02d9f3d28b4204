//! A declared consumer of a feed. It says `NAME NODE TOPIC OFFSET`, echoes each line, and says `bye` when it moves.

use std::net::SocketAddr;
use std::time::Duration;

use handover::tasks::{Run, RunCx};
use handover::{Error, Result, Retry};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub struct Consumer {
    pub node: String,
}

#[derive(Serialize, Deserialize)]
pub struct Source {
    pub address: SocketAddr,
    pub topic: String,
}

impl Run for Consumer {
    const KIND: &'static str = "feed";
    type Args = Source;
    type State = u64;
    type Output = ();

    /// An outage of a second uses up these attempts.
    fn retry(&self) -> Retry {
        Retry::default().attempts(3).delays(Duration::from_millis(100), Duration::from_secs(1))
    }

    async fn run(&self, cx: &mut RunCx<u64>, source: &Source) -> Result<()> {
        let mut offset = cx.state()?;
        let (reader, mut writer) = TcpStream::connect(source.address).await?.into_split();
        let greeting = format!("{} {} {} {offset}\n", cx.name(), self.node, source.topic);
        writer.write_all(greeting.as_bytes()).await?;
        let mut lines = BufReader::new(reader).lines();
        while let Some(line) = cx.idle(lines.next_line()).await {
            let line = line?.ok_or_else(|| Error::retry("the feed has closed"))?;
            writer.write_all(format!("{line}\n").as_bytes()).await?;
            offset += 1;
            cx.checkpoint(&offset).await?;
        }
        Ok(writer.write_all(b"bye\n").await?)
    }
}
