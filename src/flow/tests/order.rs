//! Inputs and steps that come in another order, or have changed, when the function is called again.

use std::collections::HashSet;

use super::*;

/// Returns the sum of its ids after a day.
struct Batch(Effects);

impl Flow for Batch {
    const KIND: &'static str = "batch";
    type Args = Vec<u64>;
    type Output = u64;

    async fn run(&self, f: &mut FlowCx, ids: &Vec<u64>) -> Result<u64> {
        let sum: u64 = ids.iter().sum();
        act(f, &self.0, &sum.to_string()).await?;
        f.sleep("rest", DAY).await.map(|()| sum)
    }
}

async fn batches(f: &mut FlowCx, inputs: &[&[u64]]) -> Result<u64> {
    let inputs = Vec::from_iter(inputs.iter().map(|it| it.to_vec()));
    let digits = f.children::<Batch>("pay", 1, inputs).await?;
    f.sleep("rest", 9 * DAY).await?;
    Ok(digits.iter().fold(0, |all, digit| all * 10 + digit))
}

fn deployed_after(days: u32, old: Build, new: Build) -> crate::testing::TestRun<Script> {
    let mut run = trial(old).with(Batch).then_deploy(new).start();
    run.advance(days * DAY + 60 * SECOND);
    run.deploy();
    run
}

const FIRST: Build = flow!(|f, _| batches(f, &[&[1], &[2], &[3]]).await);

#[test]
fn equal_inputs_find_their_children_during_and_after_the_call() {
    for days in [1, 5] {
        let mut run =
            deployed_after(days, FIRST, flow!(|f, _| batches(f, &[&[3], &[1], &[2]]).await));
        assert_eq!(run.finish(), Ok(312));
        assert_eq!(run.effects(), ["1", "2", "3"]);
    }
}

#[test]
fn changed_inputs_join_by_position_and_added_inputs_get_new_children() {
    let changed = flow!(|f, _| batches(f, &[&[7], &[2], &[8]]).await);
    assert_eq!(deployed_after(1, FIRST, changed).finish(), Ok(128));
    let added = flow!(|f, _| batches(f, &[&[4], &[1], &[2], &[3]]).await);
    assert_eq!(deployed_after(1, FIRST, added).finish(), Ok(4123));
}

#[test]
fn inputs_that_have_changed_and_moved_park_the_flow_until_a_resume() {
    let mut run = deployed_after(1, FIRST, flow!(|f, _| batches(f, &[&[2], &[8], &[1]]).await));
    let error = run.finish().unwrap_err();
    assert!(error.contains("inputs of \"pay\" have both moved and changed"), "{error}");
    assert_eq!(run.effects(), ["1", "2"]);
    run.resume();
    assert_eq!(run.finish(), Ok(281));
}

#[test]
fn ids_that_have_moved_between_batches_park_the_flow() {
    let old = flow!(|f, _| batches(f, &[&[1, 2], &[3, 4]]).await);
    let mut run = deployed_after(0, old, flow!(|f, _| batches(f, &[&[3, 2], &[1, 4]]).await));
    assert!(run.finish().unwrap_err().contains("is parked"));
    assert_eq!(run.effects(), ["3"]);
}

#[test]
fn numbered_children_with_swapped_inputs_park_the_flow() {
    async fn numbered(f: &mut FlowCx, ids: [u64; 2]) -> Result<u64> {
        for (at, id) in ids.into_iter().enumerate() {
            f.child::<Batch>(format!("pay-{at}"), vec![id]).await?;
        }
        Ok(0)
    }
    let old = flow!(|f, _| numbered(f, [1, 2]).await);
    let mut run = deployed_after(0, old, flow!(|f, _| numbered(f, [2, 1]).await));
    let error = run.finish().unwrap_err();
    assert!(error.contains("\"pay-1\" has the input with which \"pay-0\""), "{error}");
    assert_eq!(run.effects(), ["1"]);
}

#[test]
fn undo_of_a_child_gets_the_present_position_of_its_input() {
    async fn undone(f: &mut FlowCx, world: &Effects, ids: [u64; 3]) -> Result<u64> {
        let undo = |_, at: String, output| {
            world.append(format!("{} {output:?}", ids[at.parse::<usize>().unwrap()]))
        };
        f.children::<Batch>("pay", 1, ids.map(|id| vec![id])).undo_each(undo).await.map(|_| 0)
    }
    let old = flow!(|f, world| undone(f, world, [1, 2, 3]).await);
    let mut run = deployed_after(1, old, flow!(|f, world| undone(f, world, [3, 1, 2]).await));
    run.cancel();
    run.finish().unwrap_err();
    assert_eq!(run.effects(), ["1", "2", "2 None", "1 Some(1)"]);
}

#[test]
fn item_that_is_no_longer_passed_is_undone_too() {
    async fn undone(f: &mut FlowCx, world: &Effects, ids: Vec<String>) -> Result<u64> {
        let undo = |_, id: String, _| world.append(id);
        f.all("hold", 1, ids, async |_, _| Ok(())).undo_each(undo).await?;
        f.sleep("rest", DAY).await.and(Err(Error::fatal("final")))
    }
    let old = flow!(|f, world| undone(f, world, vec!["a".into(), "b/1".into()]).await);
    let mut run =
        deployed_after(0, old, flow!(|f, world| undone(f, world, vec!["a".into()]).await));
    run.finish().unwrap_err();
    assert_eq!(run.effects(), ["b/1", "a"]);
}

#[test]
fn trial_finds_steps_in_the_order_of_a_hash_set() {
    let trial = trial(flow!(|f, world| {
        for id in f.step("load", async |_| Ok(HashSet::<u64>::from_iter(0..6))).await? {
            act(f, world, &id.to_string()).await?;
        }
        Ok(0)
    }));
    let problem = trial.check().unwrap_err().problem;
    assert!(problem.contains("`HashSet`") && problem.contains("`.was`"), "{problem}");
}
