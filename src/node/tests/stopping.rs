//! May a node be stopped? And orders to other nodes.

use futures_util::future::join_all;

use super::inspecting::{ENDLESS, eventually, only, until_reason};
use super::*;
use crate::inspect::{StopCheck, Verdict};
use crate::rules::mode::Mode;

pub(super) async fn cluster<const N: usize>(
    change: impl Fn(NodeBuilder) -> NodeBuilder,
) -> [Node; N] {
    log();
    let mut nodes: Vec<Node> = Vec::new();
    for id in &["a", "b", "c", "d"][..N] {
        let seeds = nodes.first().map_or(Seeds::None, |first| first.address().into());
        nodes.push(change(builder(id, seeds, Arc::default())).start().await.unwrap());
    }
    for node in &nodes {
        timeout(SOON, node.wait_for(N)).await.unwrap().unwrap();
        until("all are linked", || node.peers().iter().all(|peer| peer.linked)).await;
    }
    nodes.try_into().unwrap()
}

fn reasons(check: &StopCheck) -> Vec<&str> {
    check.obstacles.iter().map(|obstacle| obstacle.reason.as_str()).collect()
}

async fn until_reasons(asked: &Node, of: &str, wanted: &[&str]) -> StopCheck {
    eventually(async || asked.can_stop(of).await.unwrap(), |check| reasons(check) == wanted).await
}

#[tokio::test(start_paused = true)]
async fn nodes_that_are_asked_at_once_get_one_yes_and_the_next_once_that_node_has_left() {
    let mut nodes = Vec::from(cluster::<4>(|node| node).await);
    while nodes.len() > 1 {
        let ask = async |node: &Node| node.can_stop(node.session().node.as_str()).await.unwrap();
        let is_yes = |check: &StopCheck| check.verdict == Verdict::Yes;
        // None while the last one's goodbye is on its way.
        let checks = eventually(
            async || join_all(nodes.iter().map(ask)).await,
            |all| all.iter().any(is_yes),
        )
        .await;
        assert_eq!(checks.iter().filter(|check| is_yes(check)).count(), 1, "{checks:#?}");
        let chosen = nodes.remove(checks.iter().position(is_yes).unwrap());
        let id = chosen.session().node.to_string();
        let again = until_reasons(&nodes[0], &id, &[]).await;
        assert_eq!(again.reserved_ms, Some(60_000), "the same node may be asked again");
        let other = until_reasons(&chosen, nodes[0].session().node.as_str(), &["promised"]).await;
        assert!(
            other.text.starts_with(&format!("wait: {id} has reserved the next stop")),
            "{other:?}"
        );
        chosen.leave().await.unwrap();
    }
    nodes[0].close().await;
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_counts_the_free_slots_of_the_takers_and_a_no_reserves_nothing() {
    let [a, b] = cluster(|node| node.max_running(2)).await;
    b.cordon().await.unwrap();
    until("a knows", || a.peers()[0].state == NodeState::Cordoned).await;
    for name in ["t/1", "t/2"] {
        a.run::<Count>(name, ENDLESS).await.unwrap();
    }
    let check = until_reasons(&b, "a", &["no_taker"]).await;
    assert!(check.text.contains("cordoned") && check.verdict == Verdict::No, "{check:?}");

    a.order("b", NodeOrder::Uncordon).await.unwrap();
    let rehearsed =
        eventually(async || b.rehearse_stop("a").await.unwrap(), |c| c.verdict == Verdict::Yes)
            .await;
    assert_eq!((rehearsed.takers[0].node.as_str(), rehearsed.takers[0].tasks), ("b", 2));
    assert_eq!(rehearsed.reserved_ms, None);
    a.run_on::<Count>("t/3", ENDLESS, only("b")).await.unwrap();
    let check = eventually(async || b.can_stop("b").await.unwrap(), |c| c.tasks == 1).await;
    assert_eq!(reasons(&check), ["no_taker"], "no promise stands in its way");
    let check =
        eventually(async || b.rehearse_stop("a").await.unwrap(), |c| c.verdict == Verdict::No)
            .await;
    assert!(check.text.ends_with("every other node that runs count is full"), "{check:?}");
    let targets: Vec<bool> = check.moves.iter().map(|to| to.to.is_some()).collect();
    assert_eq!(targets, [false, true]);

    b.close().await;
    // A task has no state to lose before its first checkpoint.
    let is_alone =
        |check: &StopCheck| reasons(check) == ["last_node"] && check.only_here.len() >= 2;
    let check = eventually(async || a.can_stop("a").await.unwrap(), is_alone).await;
    assert!(check.text.contains("would be lost"), "{check:?}");
    let unknown = a.can_stop("z").await.unwrap_err().to_string();
    assert_eq!(unknown, "no live node is called \"z\": the nodes are a");
    a.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_step_over_the_budget_is_an_obstacle_and_one_that_waits_for_a_message_is_none() {
    let [a, b] = cluster(|node| node.drain_budget(Duration::from_millis(300)).replicas(0)).await;
    b.cordon().await.unwrap();
    until("a knows", || a.peers()[0].state == NodeState::Cordoned).await;
    a.run::<Asked>("idle", ()).await.unwrap();
    a.run::<Count>("long", CountTo { end: 9, pause_ms: 600_000 }).await.unwrap();
    counted(&a.run::<Count>("short", CountTo { end: u64::MAX, pause_ms: 1 }).await.unwrap(), 2)
        .await;
    b.uncordon().await.unwrap();
    let is_told = |check: &StopCheck| {
        reasons(check) == ["long_step"]
            && check.long_steps.len() == 1
            && !check.only_here.is_empty()
    };
    let check = eventually(async || b.rehearse_stop("a").await.unwrap(), is_told).await;
    assert_eq!((check.verdict, check.long_steps[0].task.as_str()), (Verdict::Wait, "long"));
    assert_eq!(check.only_here, [Name::new("short").unwrap()]);
    a.close().await;
    b.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_may_stop_only_while_a_majority_stays_that_votes() {
    let quick = || {
        let mut timing = timing();
        timing.fence_after = Duration::from_millis(1900);
        timing
    };
    let [a, b, c] =
        cluster(|node| node.mode(Mode::Quorum).voters(["a", "b", "c"]).timing(quick())).await;
    let first = a.can_stop("c").await.unwrap();
    assert!(
        first.verdict != Verdict::Yes || (a.may_next_start() && b.may_next_start()),
        "{first:?}"
    );
    let votes = until_reasons(&a, "c", &[]).await.votes.unwrap();
    assert_eq!((votes.staying, votes.needed), (2, 2));
    c.leave().await.unwrap();
    let check = until_reasons(&a, "b", &["voters"]).await;
    assert_eq!(check.text, "no: 1 voter would remain, and a majority is 2");
    a.close().await;
    b.close().await;
}

#[tokio::test(start_paused = true)]
async fn an_order_to_drain_does_what_the_signal_would() {
    let [a, b] = cluster(|node| node).await;
    a.run::<Count>("t", ENDLESS).await.unwrap();
    let home = until_reason(&a, "t", "running").await.node;
    let (home, other) = if home.as_str() == "a" { (a, b) } else { (b, a) };
    assert_eq!(home.drain_progress(), None);
    let (report, ordered) = tokio::join!(
        timeout(SOON, home.drain_on(std::future::pending::<()>())),
        other.order(home.session().node.as_str(), NodeOrder::Drain),
    );
    assert_eq!((report.unwrap().moved, ordered), (1, Ok(())));
    let progress = home.drain_progress().unwrap();
    assert_eq!((progress.done, progress.total, progress.over), (1, 1, true));
    let overview = other.overview().await.unwrap();
    let shown = overview.nodes.iter().find(|node| node.node == home.session().node).unwrap();
    assert_eq!((shown.report.as_ref().unwrap().drain, shown.stop), (Some(progress), Verdict::Yes));
    home.leave().await.unwrap();
    other.close().await;
}
