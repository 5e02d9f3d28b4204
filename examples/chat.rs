//! A chat between processes, which demonstrates names, groups and calls.
//!
//! `cargo run -p handover --example chat` starts three processes and plays a short conversation. To chat
//! yourself, run `cargo run -p handover --example chat -- anna` in one terminal. In other terminals, pass the
//! address that the first process prints: `cargo run -p handover --example chat -- ben 127.0.0.1:PORT`.

use std::future::ready;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use handover::{Error, Node, Result};
use tokio::io::AsyncBufReadExt;

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    match arguments.next() {
        Some(me) => talk(me, arguments.next()).await,
        None => demonstrate(),
    }
}

/// Sends each input line to all members. `@ben how are you?` calls one member and prints the
/// answer, and `?` lists the members.
async fn talk(me: String, seed: Option<String>) -> Result<()> {
    let mut builder = Node::builder("chat").node_id(&me);
    if let Some(seed) = seed {
        builder = builder.seeds(seed.parse::<std::net::SocketAddr>()?);
    }
    let node = builder.start().await?;
    println!("{}", node.address());
    node.wait_ready().await?;
    let names = node.names();
    let here = me.clone();
    let hear = move |line: String| {
        println!("[{here}] {line}");
        ready(())
    };
    let _member = names.join_process("room", &me, hear).await?;
    let here = me.clone();
    let answer = move |question: String| ready(format!("{here} was asked {question:?}"));
    let _me = names.process(format!("user/{me}"), &(), answer).await?;
    println!("[{me}] has joined");
    let mut lines = tokio::io::BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        if line == "?" {
            for member in names.members("room") {
                println!("[{me}] {} is there", member.meta::<String>()?);
            }
        } else if let Some((whom, question)) =
            line.strip_prefix('@').and_then(|l| l.split_once(' '))
        {
            match names.call::<_, String>(&format!("user/{whom}"), question.to_owned()).await {
                Ok(answer) => println!("[{me}] {answer}"),
                Err(error) => println!("[{me}] {error}"),
            }
        } else {
            names.publish("room", format!("{me}: {line}")).await;
        }
    }
    node.leave().await?;
    Ok(())
}

fn demonstrate() -> Result<()> {
    let (anna, address) = start("anna", None)?;
    let mut all = vec![anna, start("ben", Some(&address))?.0, start("cleo", Some(&address))?.0];
    for (who, line) in [(0, "?"), (1, "hello"), (2, "@anna how are you?"), (0, "@dora hello?")] {
        std::thread::sleep(Duration::from_millis(500));
        if let Some(stdin) = all.get_mut(who).and_then(|child| child.stdin.as_mut()) {
            writeln!(stdin, "{line}")?;
        }
    }
    // Each process leaves the chat when its input is closed.
    for mut child in all.into_iter().rev() {
        drop(child.stdin.take());
        child.wait()?;
    }
    Ok(())
}

/// Starts a chat process, waits until it has joined, and returns it with its node's address.
fn start(name: &str, seed: Option<&str>) -> Result<(Child, String)> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(name).args(seed).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let mut lines =
        BufReader::new(child.stdout.take().ok_or_else(|| Error::fatal("no output"))?).lines();
    let mut line = || lines.next().ok_or_else(|| Error::fatal("the chat process has ended"));
    let (address, joined) = (line()??, line()??);
    println!("{joined}");
    std::thread::spawn(move || {
        for line in lines.map_while(std::io::Result::ok) {
            println!("{line}");
        }
    });
    Ok((child, address))
}
