//! Declared tasks in a deploy and its rollback.

use crate::orders::{Script, Work};
use crate::release::Builds;
use crate::workers::{Workers, assert_output};
use crate::{assert_understood, written};

const NAMES: [&str; 4] = ["running", "failed", "paused", "new"];

/// Deploys a build that declares the tasks which the release has started with `run`. Then the release
/// declares them, and today's build again.
pub async fn adoption_and_rollback(workers: Workers, Builds { old, today }: Builds) {
    let mut next = workers.start("n1", &old, &[], &[]).await;
    let mut other = workers.start("n2", &old, &[&next], &[]).await;
    let scripts = [Script::Counting, Script::Failing, Script::Counting];
    for (name, script) in NAMES.into_iter().zip(scripts) {
        next.ask(Work::Run(name.into(), script)).await.unwrap();
    }
    workers.next_effect("paused").await;
    next.ask(Work::Pause("paused".into())).await.unwrap();
    for name in ["failed", "paused"] {
        next.until(Work::State(name.into()), name).await;
    }
    let before_pause = workers.effects_of("paused");

    let declarations = Vec::from_iter(NAMES.into_iter().flat_map(|name| ["--declare", name]));
    for build in [&today, &old, &today] {
        for id in ["n1", "n2"] {
            assert_eq!(next.stop().await, Some(0), "{}", workers.place.logged(id));
            let replaced = workers.start(id, build, &[&other], &declarations).await;
            (next, other) = (other, replaced);
            workers.next_effect("running").await;
            workers.next_effect("new").await;
        }
        workers.next_effect("failed").await;
    }
    assert_eq!(workers.effects_of("paused"), before_pause);

    next.ask(Work::Resume("paused".into())).await.unwrap();
    workers.next_effect("paused").await;
    workers.open_gate();
    for name in NAMES {
        let began = if name == "new" { today.revision } else { old.revision };
        assert_output(&mut next, name, &format!("{began} to {}", today.revision)).await;
    }
    written().await;
    for name in NAMES {
        workers.assert_consecutive(name);
    }
    for id in ["n1", "n2"] {
        assert_understood(&workers.place.logged(id));
    }
}
