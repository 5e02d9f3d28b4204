//! Which steps a retry from a step runs again, and what becomes of their undos.

use super::*;
use crate::errors::HandleError;
use crate::testing::TestRun;

/// A step that appends its name each time that it runs.
fn note<'a>(f: &'a mut FlowCx, world: &'a Effects, name: &'a str) -> Call<'a, (), kind::Step> {
    f.step(name, move |_| world.append(name))
}

fn broken<T>() -> Result<T> {
    Err(Error::fatal("broken"))
}

fn failed(build: Build) -> TestRun<Script> {
    let mut run = trial(build).start();
    run.finish().unwrap_err();
    run
}

/// The effects that a retry from a step adds, whether the run then finishes or fails.
fn repeated(run: &mut TestRun<Script>, step: &str) -> Vec<String> {
    let before = run.effects().len();
    run.retry_from(step).unwrap();
    run.crash();
    let _ = run.finish();
    run.effects().split_off(before)
}

#[test]
fn step_is_found_by_its_old_name_its_new_name_or_its_name_in_the_present_round() {
    let mut run = failed(flow!(|f, world| {
        note(f, world, "a/b").await?;
        note(f, world, "new").was("old").at_most_once().await?;
        let pages = f.repeat("pages", 0).run(async |mut f, page: u64| {
            f.step("copy", |_| world.append(format!("copy {page}"))).await?;
            if page == 1 { broken() } else { Ok(Continue(page + 1)) }
        });
        pages.await
    }));
    for step in ["copy", "pages#2/copy"] {
        assert_eq!(repeated(&mut run, step), ["copy 1"]);
    }
    assert_eq!(repeated(&mut run, "pages"), ["copy 0", "copy 1"]);
    for step in ["new", "old"] {
        assert_eq!(repeated(&mut run, step), ["new", "copy 0", "copy 1"]);
    }
    assert_eq!(repeated(&mut run, "a/b").len(), 4);
    let Err(HandleError::UnknownStep { stored, .. }) = run.retry_from("pages#1/copy") else {
        panic!("an earlier round is not stored");
    };
    assert_eq!(stored, ["a%2Fb", "new", "pages", "pages#2/copy"]);
}

#[test]
fn join_keeps_the_results_of_its_other_calls_and_all_repeats_its_items() {
    let mut run = failed(flow!(|f, world| {
        f.all("all", 1, [1, 2], |_, item| world.append(format!("item {item}"))).await?;
        let joined = f.join(|f| {
            let fails = |name| async move {
                world.append(name).await?;
                sleep(SECOND).await;
                broken::<()>()
            };
            let (a, c) = (f.step("a", move |_| fails("a")), f.step("c", move |_| fails("c")));
            (a, f.step("b", |_| world.append("b")), c)
        });
        let result = joined.await;
        note(f, world, "alert").await?;
        result.map(|_| 0)
    }));
    let mut again = repeated(&mut run, "a");
    again.sort();
    assert_eq!(again, ["a", "alert", "c"]);
    assert_eq!(repeated(&mut run, "all").len(), 6);
}

#[test]
fn missed_deadline_begins_again() {
    let mut run = failed(flow!(|f, _| f.signal("approval", ADD).within(DAY).await));
    run.retry_from("approval").unwrap();
    run.advance(DAY / 2);
    run.signal(ADD, 7);
    assert_eq!(run.finish(), Ok(7));
}

#[test]
fn forgotten_steps_are_undone_whether_or_not_they_run_again() {
    static IS_RETRY: AtomicBool = AtomicBool::new(false);
    fn book<'a>(
        f: &'a mut FlowCx,
        world: &'a Effects,
        name: &'a str,
        result: bool,
    ) -> Call<'a, bool, kind::Step> {
        let undo = move |_, result| world.append(format!("undo {name} {result:?}"));
        f.step(name, async move |_| Ok(result)).undo(undo)
    }
    let mut run = failed(flow!(|f, world| {
        let is_retry = IS_RETRY.load(Ordering::Relaxed);
        book(f, world, "kept", true).await?;
        book(f, world, "same", true).await?;
        if book(f, world, "differs", is_retry).await? {
            book(f, world, "new", true).await?;
            return Err(Error::fatal("final"));
        }
        book(f, world, "only before", true).await?;
        broken()
    }));
    IS_RETRY.store(true, Ordering::Relaxed);
    let undone = [
        "undo new Some(true)",
        "undo differs Some(true)",
        "undo same Some(true)",
        "undo only before Some(true)",
        "undo differs Some(false)",
        "undo kept Some(true)",
    ];
    assert_eq!(repeated(&mut run, "same"), undone);
    let refused = run.retry_from("kept");
    assert!(matches!(refused, Err(HandleError::NothingToRetry { step: None, .. })), "{refused:?}");
}
