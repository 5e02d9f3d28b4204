//! A chat room that takes lines and tells its followers, while its node is replaced.
//!
//! `cargo run -p handover --example room` starts a web node and two workers in one process, and
//! stops the worker that has the room. docs/guides/rooms.md explains the code.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use handover::events::{EventPosition, Update};
use handover::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum Call {
    Say(String),
    Read,
}

struct Room;

impl Task for Room {
    const KIND: &'static str = "room";
    type Args = ();
    type State = Vec<String>;
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), lines: &mut Vec<String>) -> Result<Step<()>> {
        let Some(request) = cx.receive::<Call>().await else { return Ok(Step::More) };
        match &request.message {
            Call::Say(line) => {
                lines.push(line.clone());
                cx.emit(line)?;
                request.answer_when_saved(lines.len());
            }
            Call::Read => request.answer_when_saved((lines.clone(), cx.event_position())),
        }
        Ok(Step::More)
    }

    fn idle_after(&self) -> Option<Duration> {
        Some(Duration::from_secs(60)) // with a store, an idle room becomes a row
    }
}

async fn say(node: &Node, line: String) -> Result<usize> {
    let room = node.get::<Room>("room/1");
    Ok(room.ask(Call::Say(line)).or_start(()).await?)
}

/// Prints the room's first `count` lines, whether they were said before this call or after it.
async fn follow(node: &Node, count: usize) -> Result<()> {
    let room = node.get::<Room>("room/1");
    let mut shown = 0;
    while shown < count {
        let (lines, position): (Vec<String>, EventPosition) = room.ask(Call::Read).await?;
        lines.iter().skip(shown).for_each(|line| println!("{line}"));
        shown = lines.len();
        let mut updates = room.subscribe::<String>().saved_only().after(position).await?;
        // After any other update, such as `Lagged`, the outer loop reads the room again.
        while shown < count
            && let Some(Update::Event { event, .. }) = updates.next().await
        {
            println!("{event}");
            shown += 1;
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let web = Node::builder("rooms").node_id("web").start().await?;
    let workers = [worker("a", web.address()).await?, worker("b", web.address()).await?];
    web.wait_ready().await?;
    say(&web, "line 1".to_owned()).await?;

    let talk = async {
        for number in 2..=20 {
            say(&web, format!("line {number}")).await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    let deploy = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let owner = web.whereis("room/1").map(|room| room.session);
        for worker in workers.iter().filter(|it| Some(it.session()) == owner.as_ref()) {
            let report = worker.drain().await;
            println!("a worker has stopped, and {} room has moved", report.moved);
        }
        Ok(())
    };
    tokio::try_join!(follow(&web, 20), talk, deploy)?;
    Ok(())
}

async fn worker(id: &str, seed: SocketAddr) -> Result<Node> {
    let node = Node::builder("rooms").node_id(id).seeds(seed).task(Room).start().await?;
    node.wait_ready().await?;
    Ok(node)
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use handover::testing::Trial;

    use super::*;

    #[test]
    fn room_loses_no_line() {
        let trial = Trial::new(|_| Room, ())
            .ask_after(Duration::ZERO, Call::Say("hello".into()))
            .ask_after(Duration::from_millis(100), Call::Say("again".into()))
            .until_answered();
        let report = trial.assert_survives();
        assert_eq!(report.undisturbed.answers, ["1", "2"]);
        assert_eq!(report.undisturbed.events, [r#""hello""#, r#""again""#]);
    }

    #[tokio::test(start_paused = true)]
    async fn room_answers_on_a_real_node() -> Result<()> {
        let node = Node::builder("test").single_process().task(Room).start().await?;
        let room = node.run::<Room>("lobby", ()).await?;
        assert_eq!(room.ask(Call::Say("hello".into())).await, Ok(1));
        Ok(())
    }

    #[test]
    fn repeated_key_adds_one_line() {
        let mut run = Trial::new(|_| Room, ()).start();
        let mut lines = run.subscribe_saved::<String>();
        assert_eq!(run.ask_with_key("id-7", Call::Say("hello".into())), Ok(1));
        run.crash();
        assert_eq!(run.ask_with_key("id-7", Call::Say("hello".into())), Ok(1));
        assert_eq!(run.updates(&mut lines).len(), 1);
    }
}
