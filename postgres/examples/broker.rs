//! Consumes the RabbitMQ queue `renders`, and starts one run for each message, however long the
//! work takes.
//!
//! ```text
//! DATABASE_URL=postgres://localhost/shop RABBITMQ=127.0.0.1:5672 cargo run -p handover-postgres --example broker
//! ```
//!
//! RabbitMQ redelivers a message that is not acknowledged within 30 minutes. So the consumer
//! acknowledges a message as soon as its task is stored in Postgres, before the work is done. The
//! task is named after the message's id, so a second delivery joins the existing run, even up to
//! seven days after that run ended. Set `BEFORE_ACK_MS` to delay the acknowledgement, so that you
//! can kill the consumer before it acknowledges.

use std::env;
use std::time::Duration;

use amqprs::channel::{
    BasicAckArguments, BasicConsumeArguments, BasicQosArguments, BasicRejectArguments, Channel,
    QueueDeclareArguments,
};
use amqprs::connection::{Connection, OpenConnectionArguments};
use handover::errors::RunError;
use handover::{Cx, Error, Node, Result, Step, Task, signal};
use handover_postgres::Postgres;
use tokio::time::sleep;

struct Render;

impl Task for Render {
    const KIND: &'static str = "render";
    /// The message's body.
    type Args = String;
    type State = u32;
    type Output = ();

    async fn step(&self, cx: &mut Cx, scene: &String, frame: &mut u32) -> Result<Step<()>> {
        sleep(Duration::from_millis(200)).await;
        *frame += 1;
        println!("frame {frame} of {scene}, in run {}", cx.run().uuid);
        Ok(if *frame < 10 { Step::More } else { Step::Done(()) })
    }
}

async fn consume(node: &Node, channel: &Channel, before_ack: Duration) -> Result<()> {
    channel.queue_declare(QueueDeclareArguments::durable_client_named("renders")).await?;
    channel.basic_qos(BasicQosArguments::new(0, 16, false)).await?;
    let (_, mut messages) =
        channel.basic_consume_rx(BasicConsumeArguments::new("renders", "")).await?;
    while let Some(message) = messages.recv().await {
        let Some(tag) = message.deliver.map(|deliver| deliver.delivery_tag()) else { continue };
        let id = message.basic_properties.and_then(|properties| properties.message_id().cloned());
        let scene = String::from_utf8(message.content.unwrap_or_default());
        let (Some(id), Ok(scene)) = (id, scene) else {
            eprintln!("a message needs a message_id, and a body of UTF-8");
            channel.basic_reject(BasicRejectArguments::new(tag, false)).await?;
            continue;
        };
        // With `run`, messages stay in the broker while the nodes are full. With `enqueue`, they
        // would wait in Postgres.
        match node.run::<Render>(format!("render/{id}"), scene).await {
            Ok(_) => {
                println!("{id} is safe");
                sleep(before_ack).await;
                channel.basic_ack(BasicAckArguments::new(tag, false)).await?;
                println!("{id} is acknowledged");
            }
            Err(error) => {
                eprintln!("{id}: {error}");
                let is_hopeless = matches!(
                    error,
                    RunError::InvalidName(_) | RunError::Args(_) | RunError::OtherKind { .. }
                );
                sleep(Duration::from_secs(u64::from(!is_hopeless))).await;
                channel.basic_reject(BasicRejectArguments::new(tag, !is_hopeless)).await?;
            }
        }
    }
    Err(Error::retry("the broker has closed the connection"))
}

#[tokio::main]
async fn main() -> Result<()> {
    let setting = |name| env::var(name).map_err(|_| Error::fatal(format!("set {name}")));
    let store = Postgres::connect(&setting("DATABASE_URL")?).await?;
    let node = Node::builder("demo").revision("1").store(store).task(Render).start().await?;
    node.wait_ready().await?;

    let address = setting("RABBITMQ")?;
    let (host, port) = address.rsplit_once(':').unwrap_or((&address, "5672"));
    let broker =
        Connection::open(&OpenConnectionArguments::new(host, port.parse()?, "guest", "guest"))
            .await?;
    let channel = broker.open_channel(None).await?;
    let before_ack =
        Duration::from_millis(setting("BEFORE_ACK_MS").map_or(Ok(0), |ms| ms.parse())?);
    let outcome = tokio::select! {
        failed = consume(&node, &channel, before_ack) => failed,
        _ = node.drain_on(signal::term_or_int()) => Ok(()),
    };
    node.leave().await?;
    outcome
}
