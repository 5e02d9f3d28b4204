//! Loops whose body is a closure, and the mistakes that a loop can have.

use std::collections::{BTreeSet, HashSet};

use super::*;

const THREE_DAYS: Build = flow!(|f, world| {
    let days = f.repeat("days", 0).run(async |mut f, day: u64| {
        act(&mut f, world, &day.to_string()).await?;
        f.sleep("rest", DAY).await?;
        Ok(if day < 2 { Continue(day + 1) } else { Break(day) })
    });
    days.await
});

#[test]
fn loop_survives_every_fault() {
    assert_eq!(trial(THREE_DAYS).assert_survives().undisturbed.effects, ["0", "1", "2"]);
}

/// Visits 16 ids, in the order in which `choose` takes them from a set.
async fn crawl(
    f: &mut FlowCx,
    world: &Effects,
    name: fn(u64) -> String,
    choose: fn(&HashSet<u64>) -> Option<&u64>,
) -> Result<u64> {
    let value = (HashSet::from_iter(0..16), BTreeSet::new());
    let pages = f.repeat("pages", value).run(async |mut f, (mut open, mut seen)| {
        let Some(&id) = choose(&open) else { return Ok(Break(0)) };
        let visit = f.step(name(id), |_| world.append(id));
        visit.undo(|_, _| world.append(id + 100)).await?;
        f.repeat("inner", 0)
            .run(async |mut f, at| {
                f.all("links", 2, 0..2, async |_, _| Ok(())).await?;
                Ok(if at < 1 { Continue(at + 1) } else { Break(()) })
            })
            .await?;
        f.signal("hint", ADD).within(SECOND).or_none().await?;
        seen.extend(open.take(&id));
        Ok(Continue((open, seen)))
    });
    pages.await?;
    f.undo_and_finish(0).await
}

#[test]
fn round_that_takes_the_first_member_of_a_hash_set_parks_at_once() {
    let builds: [Build; 2] = [
        flow!(|f, world| crawl(f, world, |_| "visit".into(), |it| it.iter().next()).await),
        flow!(|f, world| crawl(f, world, |id| id.to_string(), |it| it.iter().next()).await),
    ];
    for build in builds {
        let mut run = trial(build).start();
        let error = run.finish().unwrap_err();
        assert!(error.contains("a round of the loop \"pages\" has another result"), "{error}");
        assert_eq!(run.effects().len(), 1);
    }
}

#[test]
fn round_that_ignores_the_order_of_its_hash_set_runs_each_step_and_undo_once() {
    let build = flow!(|f, world| crawl(f, world, |_| "visit".into(), |it| it.iter().min()).await);
    let mut run = trial(build).start();
    run.run_to("pages#4/hint");
    run.crash();
    assert_eq!(run.finish(), Ok(0));
    let expected = (0..16).chain((100..116).rev()).map(|it| it.to_string());
    assert_eq!(run.effects(), Vec::from_iter(expected));
}

#[test]
fn cancel_does_not_undo_another_member_of_a_hash_set() {
    let build = flow!(|f, world| crawl(f, world, |_| "visit".into(), |it| it.iter().next()).await);
    let mut run = trial(build).start();
    run.finish().unwrap_err();
    run.cancel();
    let error = run.finish().unwrap_err();
    assert!(error.contains("undos of that round"), "{error}");
    assert_eq!(run.effects().len(), 1);
}

#[test]
fn text_and_tie_that_follow_a_hash_order_are_harmless() {
    let build = flow!(|f, _| {
        let value = (HashSet::<u64>::from_iter(0..16), String::new(), None);
        let rounds = f.repeat("rounds", value).run(async |_, (mut open, ..)| {
            let Some(&first) = open.iter().min() else { return Ok(Break(0)) };
            open.remove(&first);
            let (text, any) = (format!("{open:?}"), open.iter().copied().max_by_key(|it| it % 2));
            Ok(Continue((open, text, any)))
        });
        rounds.await
    });
    assert_eq!(trial(build).start().finish(), Ok(0));
}
