//! A state that grows, or that cannot be read again: told while there is time, and nothing that went well is lost.

use std::collections::BTreeMap;

use super::*;
use crate::task::{Run, RunCx, Running};

const LIMIT: usize = 1_000_000;
/// What each step adds.
const MORE: usize = 10_000;

fn with_limit(job: impl Job) -> World {
    World::with(Script::new(|_, _, _| Box::pin(async { Ok(Step::More) })), |config| {
        let mut kinds = Kinds::new(Limits { state: LIMIT, ..Limits::default() });
        kinds.register(job).unwrap();
        config.kinds = Arc::new(kinds);
    })
}

fn growing(steps: Log<u64>) -> Script {
    Script::new(move |_, _, at| {
        let steps = steps.clone();
        Box::pin(async move {
            tokio::time::sleep(ms(10)).await;
            at.n += 1;
            at.ballast.push_str(&"x".repeat(MORE));
            steps.push(at.n);
            Ok(Step::More)
        })
    })
    .lazy()
}

struct Grows;

impl Run for Grows {
    const KIND: &'static str = Script::KIND;
    type Args = String;
    type State = Count;
    type Output = u64;

    async fn run(&self, cx: &mut RunCx<Count>, _: &String) -> Result<u64> {
        let mut at = cx.state()?;
        loop {
            tokio::time::sleep(ms(10)).await;
            at.n += 1;
            at.ballast.push_str(&"x".repeat(MORE));
            cx.checkpoint(&at).await?;
        }
    }
}

/// The next commit would have been due long after it.
#[tokio::test(start_paused = true)]
async fn a_state_that_outgrows_its_limit_parks_the_task_at_the_step_that_crossed_it() {
    let steps = Log::new();
    for mut world in [with_limit(growing(steps.clone())), with_limit(Running(Grows))] {
        world.start("a");
        let (sealed, why) = world.unkeepable().await;
        assert!(why.contains("over the limit"), "{why}");
        let (header, state) = sealed.unwrap();
        assert!(state.len() + MORE > LIMIT, "one step more does not fit: {}", state.len());
        assert_eq!(count(&state).n, header.position.seq);
        let most = (LIMIT / MORE) as u64;
        assert!((most - 1..=most).contains(&header.position.seq), "{}", header.position.seq);
    }
    let (all, most) = (steps.len() as u64, steps.all().into_iter().max().unwrap());
    assert!(all <= most + 1, "it repeats no step but the last: {all} of {most}");
}

/// Where it goes on, nobody knows yet how fast it grows.
#[tokio::test(start_paused = true)]
async fn a_state_that_outgrows_its_limit_after_a_move_parks_the_task_at_that_step_too() {
    for moved_after in [20, 60, 95] {
        let mut world = with_limit(growing(Log::new()));
        world.start("a");
        tokio::time::sleep(ms(10 * moved_after + 5)).await;
        world.stop("a", ms(100));
        let (header, state) = world.sealed().await.0.unwrap();
        let steps = Log::new();
        let mut world = with_limit(growing(steps.clone()));
        world.resume(2, header, state);
        let (sealed, why) = world.unkeepable().await;
        assert!(why.contains("over the limit"), "{why}");
        let (_, state) = sealed.unwrap();
        assert!(state.len() + MORE > LIMIT, "after {moved_after}: {} are kept", state.len());
        let most = steps.all().into_iter().max().unwrap();
        assert_eq!(most, (LIMIT / MORE) as u64, "after {moved_after}");
    }
}

/// Commits of so long a state are far apart, and each would show it much longer.
#[tokio::test(start_paused = true)]
async fn a_state_that_grows_fast_is_told_of_at_half_of_its_limit_as_well() {
    for steps in [4, 10, 25] {
        let mut world = with_limit(
            Script::new(move |_, _, at| {
                Box::pin(async move {
                    tokio::time::sleep(ms(1)).await;
                    at.ballast.push_str(&"x".repeat(LIMIT / steps));
                    Ok(Step::More)
                })
            })
            .lazy(),
        );
        world.start("a");
        let text = notice(&mut world).await;
        let told: usize = text.split(' ').find_map(|word| word.parse().ok()).unwrap();
        assert!(told <= LIMIT / 2 + LIMIT / steps + 100, "{steps} steps: {text}");
    }
}

async fn notice(world: &mut World) -> String {
    loop {
        match world.next().await {
            Event::Warning { text } => return text,
            Event::Committed { .. } | Event::BlamedWait { .. } | Event::Failing { .. } => {}
            other => panic!("expected a notice: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_reaches_half_of_its_limit_is_told_once_before_the_task_is_parked() {
    let mut world = with_limit(growing(Log::new()));
    world.start("a");
    let text = notice(&mut world).await;
    assert!(
        text.contains("more than half of the limit of 1000000") && text.contains("kind script"),
        "{text}"
    );
    loop {
        match world.next().await {
            Event::Stuck { .. } => break,
            Event::Warning { text } => panic!("told again: {text}"),
            _ => {}
        }
    }
}

/// Inside `flatten` serde reads no 128-bit integer.
#[derive(Default, Serialize, Deserialize)]
struct Peers {
    #[serde(flatten)]
    by_name: BTreeMap<String, Peer>,
}

#[derive(Serialize, Deserialize)]
struct Peer {
    at: u128,
}

/// What is skipped once it is empty has no default.
#[derive(Serialize, Deserialize)]
struct Queue {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    left: Vec<u64>,
}

impl Default for Queue {
    fn default() -> Self {
        Self { left: (0..6).collect() }
    }
}

/// Serde takes the first variant that fits: what is written as the second is read as the first.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Cursor {
    Short { n: u64 },
    Long { n: u64, seen: u64 },
}

impl Default for Cursor {
    fn default() -> Self {
        Self::Short { n: 0 }
    }
}

struct Careless<S>(fn(&mut S) -> bool);

impl<S> Task for Careless<S>
where
    S: Default + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static,
{
    const KIND: &'static str = "careless";
    type Args = String;
    type State = S;
    type Output = ();

    async fn step(&self, _: &mut Cx, _: &String, at: &mut S) -> Result<Step<()>> {
        tokio::time::sleep(ms(10)).await;
        Ok(if (self.0)(at) { Step::Done(()) } else { Step::More })
    }
}

async fn is_told<S>(step: fn(&mut S) -> bool, type_name: &str, what: &str)
where
    S: Default + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static,
{
    let mut world = World::new(Careless(step));
    world.runner.start(fresh(spec("careless", "a")));
    let text = notice(&mut world).await;
    assert!(text.contains(type_name) && text.contains(what), "{text}");
    // The run goes on, and is told of once.
    assert!(matches!(world.outcome().await, Outcome::Done(_)));
}

#[tokio::test(start_paused = true)]
async fn a_state_that_encodes_and_cannot_be_decoded_is_reported_at_once_while_the_run_continues() {
    let address = |peers: &mut Peers| {
        peers.by_name.insert(format!("n{}", peers.by_name.len()), Peer { at: 1 });
        peers.by_name.len() == 20
    };
    is_told::<Peers>(address, "Peers", "cannot be read again").await;
    let shorter = |queue: &mut Queue| queue.left.pop().is_none();
    is_told::<Queue>(shorter, "Queue", "cannot be read again").await;
}

#[tokio::test(start_paused = true)]
async fn a_state_that_loses_a_part_when_decoded_is_reported_at_once_while_the_run_continues() {
    let seen = |cursor: &mut Cursor| {
        let (Cursor::Short { n } | Cursor::Long { n, .. }) = *cursor;
        *cursor = Cursor::Long { n: n + 1, seen: n + 7 };
        n == 20
    };
    is_told::<Cursor>(seen, "Cursor", "read again without `seen`").await;
}

/// Another build reads less of a state than there is, unless somebody has said that it may.
#[tokio::test(start_paused = true)]
async fn a_build_that_would_drop_fields_leaves_the_task_to_others_unless_it_is_resumed() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Old {
        m: u64,
    }
    let mut donor = World::new(Careless::<Old>(|at| {
        at.m += 1;
        false
    }));
    donor.runner.start(fresh(spec("careless", "a")));
    let (header, state, _) = donor.commit().await;
    drop(donor);

    let renamed = || Careless::<Count>(|at| at.n > 0);
    let other = |revision: &str| {
        let revision = revision.to_owned();
        World::with(renamed(), |config| config.revision = revision)
    };
    let mut world = other("r2");
    world.resume(2, header.clone(), state.clone());
    match world.last().await {
        Event::Stuck { why: Stuck::UnreadableState(why), final_checkpoint: sealed, .. } => {
            for part in ["kind careless", "`m`", "`n`", "alias", "`resume`"] {
                assert!(why.contains(part), "{part}: {why}");
            }
            assert!(why.len() < 450, "{} bytes of 512", why.len());
            assert_eq!(sealed.unwrap().0, header);
        }
        other => panic!("{other:?}"),
    }
    let past = Past { as_is: true, ..Past::default() };
    world.runner.start(Launch { past, ..resumed(3, header.clone(), state.clone()) });
    assert!(matches!(world.next().await, Event::Committed { .. }));
    // Two builds can have one label.
    let mut same = other("r1");
    same.resume(2, header, state);
    assert!(matches!(same.last().await, Event::Stuck { why: Stuck::UnreadableState(_), .. }));
}
