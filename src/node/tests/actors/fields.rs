//! A build that lacks a field of the state serves an actor between two builds that have it.

use std::marker::PhantomData;

use super::*;
use crate::messaging::Message;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Bare {
    visits: u64,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Addressed {
    visits: u64,
    #[serde(default)]
    address: Option<String>,
}

trait Shape: Message + Default + Sync {
    const VERSION: u32 = 1;

    fn visit(&mut self);
}

impl Shape for Bare {
    fn visit(&mut self) {
        self.visits += 1;
    }
}

impl Shape for Addressed {
    fn visit(&mut self) {
        (self.visits, self.address) = (self.visits + 1, Some("here".into()));
    }
}

/// Its `upgrade` keeps the address under another name.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Upgraded {
    #[serde(alias = "address")]
    place: Option<String>,
}

impl Shape for Upgraded {
    const VERSION: u32 = 2;

    fn visit(&mut self) {}
}

#[derive(Default)]
struct Customer<S>(PhantomData<S>);

#[derive(Serialize, Deserialize)]
enum Visit {
    Stay,
    Fail,
    Close,
    /// With a message that stays in the outbox, so that the run cannot end.
    CloseSlowly,
}

impl<S: Shape> Actor for Customer<S> {
    const KIND: &'static str = "customer";
    const STATE_VERSION: u32 = S::VERSION;
    const OLDEST_STATE_VERSION: u32 = 1;
    type State = S;
    type Event = ();
    type Messages = (Visit,);
}

impl<S: Shape> Handler<Visit> for Customer<S> {
    const NAME: &'static str = "visit";
    type Answer = ();

    async fn handle(&self, cx: &mut ActorCx<Self>, state: &mut S, visit: Visit) -> Result<()> {
        state.visit();
        match visit {
            Visit::Stay => {}
            Visit::Fail => return Err(Error::retry("a bug")),
            Visit::Close => cx.close(),
            Visit::CloseSlowly => {
                let nowhere = cx.node().actor::<List>('z');
                cx.send(&nowhere, vec![Op::Push(1)])?;
                cx.close();
            }
        }
        Ok(())
    }
}

/// Starts a node with the state `S`, and then stops the last one.
async fn deploy<S: Shape>(id: &str, last: Option<Node>, store: Option<&MemoryStore>) -> Node {
    let node = Stage::node(id, last.as_ref(), store).revision(id);
    let node = ready(node.actor(Customer::<S>::default())).await;
    sleep(3 * SECOND).await;
    if let Some(last) = last {
        last.leave().await.unwrap();
    }
    node
}

fn addressed(visits: u64) -> Addressed {
    Addressed { visits, address: Some("here".into()) }
}

#[tokio::test(start_paused = true)]
async fn an_added_field_outlasts_a_rollback_a_sleep_in_the_store_and_a_close() {
    for store in [None, Some(MemoryStore::with_clock(Arc::new(TokioClock)))] {
        let node = deploy::<Addressed>("new", None, store.as_ref()).await;
        for id in ["stays", "closes", "reopens"] {
            node.actor::<Customer<Addressed>>(id).ask(Visit::Stay).await.unwrap();
        }
        let node = deploy::<Bare>("old", Some(node), store.as_ref()).await;
        let old = |id: &str| node.actor::<Customer<Bare>>(id);
        for _ in 0..2 {
            old("stays").ask(Visit::Fail).await.unwrap_err();
            old("stays").ask(Visit::Stay).await.unwrap();
            sleep(90 * SECOND).await;
        }
        old("closes").ask(Visit::Close).await.unwrap();
        old("reopens").ask(Visit::CloseSlowly).await.unwrap();
        old("reopens").or_reopen().ask(Visit::Stay).await.unwrap();
        sleep(SECOND).await;
        let new = async |id: &str| node.actor::<Customer<Addressed>>(id).state().await.unwrap();
        assert_eq!(new("stays").await, addressed(3));
        assert_eq!(new("closes").await, addressed(2));
        assert_eq!(new("reopens").await, Addressed { visits: 1, address: None });

        let node = deploy::<Upgraded>("next", Some(node), store.as_ref()).await;
        let next = node.actor::<Customer<Upgraded>>("stays");
        next.ask(Visit::Stay).await.unwrap();
        assert_eq!(next.state().await, Ok(Upgraded { place: Some("here".into()) }));
    }
}
