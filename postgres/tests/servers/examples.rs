//! The examples as real processes, killed where it hurts. To run this file alone, first `cargo build -p handover-postgres --examples`.

use std::process::Stdio;

use amqprs::BasicProperties;
use amqprs::channel::{BasicPublishArguments, QueueDeclareArguments};
use amqprs::connection::{Connection, OpenConnectionArguments};
use observer::child::{Guard, Watched, example};
use tempfile::TempDir;
use tokio::process::Command;

use crate::support::{SOON, Server, free_port, until};

pub(crate) fn start_example(name: &str, server: &Server, settings: &[(&str, &str)]) -> Watched {
    let mut command = Command::new(example(name));
    command.env("DATABASE_URL", server.url()).envs(settings.iter().copied());
    Watched::spawn(&mut command, SOON).unwrap()
}

#[needs::postgres]
#[tokio::test]
async fn a_loan_is_paid_back_exactly_through_a_kill_between_payment_and_checkpoint() {
    let server = Server::new().await;
    let mut first = start_example("payment", &server, &[]);
    first.line_with("instalment 15 of").await.unwrap();
    drop(first);
    // Whatever the timing was, some paid instalments are now past the checkpoint.
    server.execute("update handover.tasks set state = null, seq = 0").await;
    let mut second = start_example("payment", &server, &[]);
    assert_eq!(second.line_with("owed").await.unwrap(), "owed: 0");
    assert_eq!(server.number("select count(*) from instalments").await, 40);
}

#[tokio::test]
#[ignore = "needs Debian's rabbitmq-server; .ci/long runs it"]
async fn a_message_has_one_run_although_its_consumer_is_killed_before_it_acknowledges() {
    let server = Server::new().await;
    let (folder, port, names) = (TempDir::new().unwrap(), free_port(), free_port().to_string());
    let mut epmd = std::process::Command::new("epmd");
    let _epmd = Guard::group(epmd.args(["-address", "127.0.0.1", "-port", &names])).unwrap();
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
    rabbit.env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.path().join("plugins"));
    let _rabbit = Guard::group(rabbit.stdout(Stdio::null())).unwrap();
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
        start_example("broker", &server, &[("RABBITMQ", &address), ("BEFORE_ACK_MS", "600000")]);
    let frame = first.line_with("frame 3 of m1").await.unwrap();
    assert!(first.printed.contains(&"m1 is safe".to_owned()));
    drop(first);
    let mut second = start_example("broker", &server, &[("RABBITMQ", &address)]);
    second.line_with("m1 is acknowledged").await.unwrap();
    let run = |line: &str| line.rsplit(' ').next().unwrap().to_owned();
    assert_eq!(run(&second.line_with("frame 10 of m1").await.unwrap()), run(&frame));
    let finished = "select count(*) from handover.tasks where stage = 'finished'";
    until("it has ended", async || server.number(finished).await == 1).await;
    drop(second);

    // Much later, to a cluster that has never heard of the run.
    let mut third = start_example("broker", &server, &[("RABBITMQ", &address)]);
    publish("m1").await;
    publish("m2").await;
    third.line_with("frame 10 of m2").await.unwrap();
    assert!(third.printed.contains(&"m1 is acknowledged".to_owned()));
    assert!(third.printed.iter().all(|line| !line.contains("of m1")), "{:?}", third.printed);
}
