//! What the database keeps of an actor that is deleted.

use handover::actor::{Actor, ActorCx, Handler};
use handover::prelude::*;

use crate::cluster::{Count, ready};
use crate::support::Server;

const SECRET: &str = "born-in-1970";

struct Profile;

impl Actor for Profile {
    const KIND: &'static str = "profile";
    type State = String;
    type Event = String;
    type Messages = ((String, bool),);
}

impl Handler<(String, bool)> for Profile {
    const NAME: &'static str = "write";
    type Answer = String;

    async fn handle(
        &self,
        cx: &mut ActorCx<Self>,
        all: &mut String,
        (text, closes): (String, bool),
    ) -> Result<String> {
        all.push_str(&text);
        cx.emit(&SECRET.to_owned())?;
        if closes {
            cx.close();
        }
        Ok(SECRET.to_owned())
    }
}

fn is_in_dump(server: &Server) -> bool {
    let file = server.path("dump.sql");
    server.run("pg_dump", ["--file", file.to_str().unwrap(), &server.url()]);
    let dump = std::fs::read_to_string(file).unwrap();
    let hex: String = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
    dump.contains(SECRET) || dump.contains(&hex)
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn no_table_has_the_state_the_events_or_the_answers_of_a_deleted_actor() {
    let server = Server::new().await;
    let node = ready(Count::default().builder("a", &server.url()).await.actor(Profile), None).await;
    for id in ["open", "large", "closed", "reopened", "cancelled"] {
        let profile = node.actor::<Profile>(id).or_reopen();
        // A large state is stored as deltas.
        let padding = "x".repeat(if id == "large" { 300_000 } else { 0 });
        profile.ask((padding, id == "reopened")).key(1).await.unwrap();
        profile.ask((SECRET.to_owned(), id == "closed")).key(2).await.unwrap();
        assert!(is_in_dump(&server), "{id}");
        if id == "cancelled" {
            node.task(profile.name()).cancel().await.unwrap();
        }
        profile.delete().await.unwrap();
        assert!(!is_in_dump(&server), "{id}");
        assert_eq!(profile.state().await.unwrap(), "", "{id}");
    }
}
