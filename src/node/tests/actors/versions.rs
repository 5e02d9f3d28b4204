//! A later build with another state and a further message, and the merge of two copies.

use super::*;
use crate::actor::{Adapter, Stored};
use crate::task::{Branch, Reconciled, decode, encode};

struct Sum;

impl Actor for Sum {
    const KIND: &'static str = "list";
    const STATE_VERSION: u32 = 2;
    const OLDEST_STATE_VERSION: u32 = 1;
    type State = u64;
    type Event = u64;
    type Messages = (bool, u64);

    async fn alarm(&self, _: &mut ActorCx<Self>, sum: &mut u64) -> Result<()> {
        *sum += RANG;
        Ok(())
    }

    fn upgrade(&self, _: u32, state: &[u8]) -> Result<u64> {
        Ok(decode::<Vec<u64>>(state)?.iter().sum())
    }

    fn downgrade(&self, _: u32, sum: &u64) -> Result<Option<Vec<u8>>> {
        encode(&[sum]).map(Some)
    }

    fn reconcile(&self, mine: Branch<u64>, theirs: Branch<u64>) -> Result<Reconciled<u64>> {
        Ok(Reconciled::Merged(mine.state + theirs.state))
    }
}

impl Handler<u64> for Sum {
    const NAME: &'static str = "add";
    type Answer = u64;

    async fn handle(&self, _: &mut ActorCx<Self>, sum: &mut u64, more: u64) -> Result<u64> {
        *sum += more;
        Ok(*sum)
    }
}

impl Handler<bool> for Sum {
    const NAME: &'static str = "id";
    type Answer = String;

    async fn handle(&self, cx: &mut ActorCx<Self>, _: &mut u64, _: bool) -> Result<String> {
        Ok(cx.id().to_owned())
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_message_moves_the_actor_and_its_alarm_survives_the_upgrade_and_the_rollback() {
    in_both_modes(async |stage| {
        stage.ask('a', [Op::Push(1), Op::Push(2), Op::Alarm(10)]).await;
        let new = Stage::node("new", Some(&stage.web), stage.store.as_ref()).revision("r2");
        let new = ready(new.actor(Sum)).await;
        assert_eq!(new.actor::<Sum>('a').ask(4_u64).key("k").await, Ok(7));
        assert_eq!(new.actor::<Sum>('a').ask(true).key("k").await.unwrap(), "a");
        assert_eq!((new.actor::<Sum>('a').state().await, stage.read('a').await), (Ok(7), vec![7]));
        new.leave().await.unwrap();
        sleep(10 * SECOND).await;
        assert_eq!(stage.read('a').await, [7, RANG]);
    })
    .await;
}

#[test]
fn reconcile_gets_the_users_states() {
    let branch = |sum| {
        let mut state = Stored::default();
        state.state = sum;
        Branch {
            state,
            progress: None,
            steps: 1,
            node: crate::nodes::NodeId::new("a").unwrap(),
            epoch: crate::tasks::Epoch(1),
        }
    };
    let merged = Adapter::new(Sum).reconcile(&None, branch(1), branch(2));
    assert!(matches!(merged, Ok(Reconciled::Merged(Stored { state: 3, .. }))));
}

#[tokio::test(start_paused = true)]
async fn a_closed_actor_is_upgraded_or_the_error_names_the_cause() {
    in_both_modes(async |stage| {
        stage.ask('a', [Op::Push(3), Op::Push(4), Op::Close]).await;
        let new = Stage::node("new", Some(&stage.web), stage.store.as_ref()).revision("r2");
        let new = ready(new.actor(Sum)).await;
        assert_eq!(new.actor::<Sum>('a').state().await, Ok(7));
        let refusal = stage.web.actor::<Sum>('a').state().await.unwrap_err().to_string();
        assert!(
            refusal.contains("only a node that registers the kind can upgrade it"),
            "{refusal}"
        );
    })
    .await;
}

/// The next build adds a field to the message.
struct Profile<M>(std::marker::PhantomData<fn() -> M>);

#[derive(Serialize, Deserialize)]
struct Plain {
    size: u8,
}

#[derive(Serialize, Deserialize)]
struct Coloured {
    size: u8,
    #[serde(default)]
    colour: String,
}

impl<M: crate::messaging::Message> Actor for Profile<M> {
    const KIND: &'static str = "profile";
    type State = String;
    type Event = ();
    type Messages = (M,);
}

impl<M: crate::messaging::Message> Handler<M> for Profile<M> {
    const NAME: &'static str = "put";
    type Answer = String;

    async fn handle(&self, _: &mut ActorCx<Self>, state: &mut String, put: M) -> Result<String> {
        *state = serde_json::to_string(&put)?;
        Ok(state.clone())
    }
}

#[tokio::test(start_paused = true)]
async fn an_added_field_moves_the_actor_and_a_removed_one_does_not() {
    let red = || Coloured { size: 1, colour: "red".into() };
    let node = async |id, seed| {
        sleep(SECOND).await;
        Stage::node(id, seed, None).revision(id)
    };
    let oldest = ready(node("oldest", None).await).await;
    let old =
        ready(node("old", Some(&oldest)).await.actor(Profile::<Plain>(Default::default()))).await;
    let web = ready(node("web", Some(&old)).await).await;
    let put = async |node: &Node| node.actor::<Profile<Coloured>>(1).ask(red()).await;
    assert_eq!(put(&oldest).await.unwrap(), r#"{"size":1}"#);
    let refusal = put(&web).await.unwrap_err().to_string();
    assert!(refusal.contains("would drop `colour`"), "{refusal}");
    let new =
        ready(node("new", Some(&old)).await.actor(Profile::<Coloured>(Default::default()))).await;
    assert_eq!(put(&new).await.unwrap(), r#"{"size":1,"colour":"red"}"#);
}
