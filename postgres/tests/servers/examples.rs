//! The examples as real processes, killed where it hurts. To run this file alone, first `cargo build -p handover-postgres --examples`.

use std::process::Stdio;

use amqprs::BasicProperties;
use amqprs::channel::{BasicPublishArguments, QueueDeclareArguments};
use amqprs::connection::{Connection, OpenConnectionArguments};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::cluster::soon;
use crate::support::{Group, Server, free_port, until};

/// Killed when it is dropped.
pub(crate) struct Example {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    said: Vec<String>,
}

impl Example {
    pub(crate) fn start(name: &str, server: &Server, settings: &[(&str, &str)]) -> Self {
        let test = std::env::current_exe().unwrap();
        let mut command =
            Command::new(test.ancestors().nth(2).unwrap().join("examples").join(name));
        command.env("DATABASE_URL", server.url()).envs(settings.iter().copied());
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines, said: Vec::new() }
    }

    /// Sends a signal, waits for the end of the process, and returns all that it has printed.
    pub(crate) async fn stop(mut self, signal: rustix::process::Signal) -> Vec<String> {
        let pid = rustix::process::Pid::from_raw(self.process.id().unwrap() as i32).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
        while let Some(line) = soon(self.lines.next_line()).await.unwrap() {
            self.said.push(line);
        }
        self.said
    }

    pub(crate) async fn says(&mut self, text: &str) -> String {
        loop {
            let line = soon(self.lines.next_line()).await.unwrap().expect("it goes on");
            self.said.push(line.clone());
            if line.contains(text) {
                return line;
            }
        }
    }
}

#[needs::postgres]
#[tokio::test]
async fn a_loan_is_paid_back_exactly_through_a_kill_between_payment_and_checkpoint() {
    let server = Server::new().await;
    let mut first = Example::start("payment", &server, &[]);
    first.says("instalment 15 of").await;
    drop(first);
    // Whatever the timing was, some paid instalments are now past the checkpoint.
    server.execute("update handover.tasks set state = null, seq = 0").await;
    let mut second = Example::start("payment", &server, &[]);
    assert_eq!(second.says("owed").await, "owed: 0");
    assert_eq!(server.number("select count(*) from instalments").await, 40);
}

#[tokio::test]
#[ignore = "needs Debian's rabbitmq-server; .ci/long runs it"]
async fn a_message_has_one_run_although_its_consumer_is_killed_before_it_acknowledges() {
    let server = Server::new().await;
    let (folder, port, names) = (TempDir::new().unwrap(), free_port(), free_port().to_string());
    let mut epmd = std::process::Command::new("epmd");
    let _epmd = Group::start(epmd.args(["-address", "127.0.0.1", "-port", &names]));
    let mut rabbit = std::process::Command::new("/usr/lib/rabbitmq/bin/rabbitmq-server");
    for name in ["HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"] {
        rabbit.env(name, folder.path());
    }
    rabbit.envs([
        ("ERL_EPMD_PORT", names.as_str()),
        ("ERL_EPMD_ADDRESS", "127.0.0.1"),
        ("RABBITMQ_NODENAME", "handover@localhost"),
        ("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1"),
        ("RABBITMQ_NODE_PORT", &port.to_string()),
        ("RABBITMQ_DIST_PORT", &free_port().to_string()),
        (
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
            "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
        ),
    ]);
    let _rabbit =
        Group::start(rabbit.env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.path().join("plugins")));
    let login = OpenConnectionArguments::new("127.0.0.1", port, "guest", "guest");
    until("the broker answers", async || Connection::open(&login).await.is_ok()).await;
    let broker = Connection::open(&login).await.unwrap();
    let channel = broker.open_channel(None).await.unwrap();
    channel.queue_declare(QueueDeclareArguments::durable_client_named("renders")).await.unwrap();
    let publish = async |id| {
        let properties = BasicProperties::default().with_message_id(id).finish();
        channel
            .basic_publish(properties, id.into(), BasicPublishArguments::new("", "renders"))
            .await
            .unwrap();
    };

    let address = format!("127.0.0.1:{port}");
    publish("m1").await;
    let mut first =
        Example::start("broker", &server, &[("RABBITMQ", &address), ("BEFORE_ACK_MS", "600000")]);
    let frame = first.says("frame 3 of m1").await;
    assert!(first.said.contains(&"m1 is safe".to_owned()));
    drop(first);
    let mut second = Example::start("broker", &server, &[("RABBITMQ", &address)]);
    second.says("m1 is acknowledged").await;
    let run = |line: &str| line.rsplit(' ').next().unwrap().to_owned();
    assert_eq!(run(&second.says("frame 10 of m1").await), run(&frame));
    let finished = "select count(*) from handover.tasks where stage = 'finished'";
    until("it has ended", async || server.number(finished).await == 1).await;
    drop(second);

    // Much later, to a cluster that has never heard of the run.
    let mut third = Example::start("broker", &server, &[("RABBITMQ", &address)]);
    publish("m1").await;
    publish("m2").await;
    third.says("frame 10 of m2").await;
    assert!(third.said.contains(&"m1 is acknowledged".to_owned()));
    assert!(third.said.iter().all(|line| !line.contains("of m1")), "{:?}", third.said);
}
