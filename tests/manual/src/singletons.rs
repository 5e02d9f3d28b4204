mod feed {
    // ANCHOR: feed
    use handover::tasks::{Run, RunCx, Running};
    use handover::{Error, prelude::*};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    struct Feed;

    impl Run for Feed {
        const KIND: &'static str = "feed";
        type Args = u32; // the shard
        type State = u64; // the next offset
        type Output = ();

        async fn run(&self, cx: &mut RunCx<u64>, shard: &u32) -> Result<()> {
            let mut offset = cx.state()?;
            let (input, mut output) =
                tokio::net::TcpStream::connect("feed:9000").await?.into_split();
            output.write_all(format!("read {shard} from {offset}\n").as_bytes()).await?;
            let mut lines = BufReader::new(input).lines();
            while let Some(line) = cx.idle(lines.next_line()).await {
                let line = line?.ok_or_else(|| Error::retry("the feed has closed"))?;
                println!("{line}"); // your work, which must be safe to repeat
                offset += 1;
                cx.checkpoint(&offset).await?;
            }
            Ok(output.write_all(b"bye\n").await?) // the task moves, pauses or is cancelled
        }
    }
    // ANCHOR_END: feed

    // ANCHOR: main
    #[tokio::main]
    async fn main() {
        let shards = (0..12).map(|shard| (format!("feed/{shard}"), shard)); // names and arguments
        let node = Node::from_env("shop").declare(Running(Feed), shards);
        handover_admin::run(node, |_node| axum::Router::new()).await;
    }
    // ANCHOR_END: main
}

mod transcode {
    // ANCHOR: transcode
    use handover::{Error, prelude::*};
    use std::time::Duration;
    use tokio::process::Command;

    struct Transcode;

    impl Task for Transcode {
        const KIND: &'static str = "transcode";
        type Args = String; // the input file
        type State = ();
        type Output = ();

        fn uninterrupted_for(&self) -> Option<Duration> {
            Some(Duration::from_secs(3600))
        }

        async fn step(&self, cx: &mut Cx, file: &String, _: &mut ()) -> Result<Step<()>> {
            let mut ffmpeg = Command::new("ffmpeg");
            ffmpeg.args(["-y", "-i", file, &format!("{file}.mp4")]);
            let status = cx.spawn_process(&mut ffmpeg).await?.wait().await?;
            match status.success() {
                true => Ok(Step::Done(())),
                false => Err(Error::retry(format!("ffmpeg: {status}"))),
            }
        }
    }
    // ANCHOR_END: transcode
}
