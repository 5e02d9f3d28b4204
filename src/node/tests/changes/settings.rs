//! Changes to the settings that all nodes must share: the mode, the cluster key and the voters.

use super::*;
use crate::controls::Target;
use crate::key::{Key, Keyring};
use crate::rules::mode::Mode;

const THREE: &[&str] = &["a", "b", "c"];

fn voting(setup: Setup, mode: Mode, voters: &'static [&str]) -> Setup {
    setup.with(move |node| node.mode(mode).voters(voters.iter().copied()))
}

/// A restarted voter gives no votes at first, so the next one waits.
async fn roll_voters(cluster: &mut Cluster, ids: &[&str], setup: &Setup) {
    for id in ids {
        cluster.stop(&[id]).await;
        cluster.launch(id, setup).await;
        sleep(20 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_cluster_key_is_rotated_in_three_deploys() {
    let key = |name: &str| Key::from_secret(&format!("the {name} secret of this cluster")).unwrap();
    let keys = |sent: &'static str, accepted: Option<&'static str>| {
        let keyring = move || Keyring::new(key(sent), Vec::from_iter(accepted.map(key)));
        Setup::disk().with(move |node| node.keyring(keyring()))
    };
    let mut cluster = Cluster::with_workload(&keys("old", None)).await;
    for setup in [keys("old", Some("new")), keys("new", Some("old")), keys("new", None)] {
        cluster.roll(&setup).await;
    }
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_mode_becomes_lonely_and_available_again_in_rolling_deploys() {
    let mut cluster = Cluster::with_workload(&Setup::memory()).await;
    cluster.roll(&Setup::memory().with(|node| node.mode(Mode::Lonely))).await;
    cluster.roll(&Setup::memory()).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_mode_becomes_quorum_after_a_deploy_that_names_the_voters() {
    let mut cluster = Cluster::with_workload(&Setup::memory()).await;
    for mode in [Mode::Available, Mode::Quorum] {
        roll_voters(&mut cluster, THREE, &voting(Setup::memory(), mode, THREE)).await;
    }
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_mode_quorum_is_left_in_a_full_restart() {
    let mut cluster = Cluster::with_workload(&voting(Setup::disk(), Mode::Quorum, THREE)).await;
    cluster.restart(&Setup::disk()).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_mode_quorum_is_left_in_a_rolling_deploy() {
    let mut cluster = Cluster::with_workload(&voting(Setup::memory(), Mode::Quorum, THREE)).await;
    let available = voting(Setup::memory(), Mode::Available, THREE);
    roll_voters(&mut cluster, THREE, &available).await;
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_voter_is_added_and_another_is_removed() {
    let quorum = |voters| voting(Setup::memory(), Mode::Quorum, voters);
    let mut cluster = Cluster::with_workload(&quorum(THREE)).await;
    let kind = || Target::kind("order").unwrap();
    cluster.nodes[0].pause_all(kind(), "new voters").await.unwrap();
    let four = quorum(&["a", "b", "c", "d"]);
    cluster.launch("d", &four).await;
    sleep(20 * SECOND).await;
    roll_voters(&mut cluster, &["a"], &four).await;
    let check = cluster.nodes[0].rehearse_stop("b").await.unwrap();
    assert!(check.obstacles.iter().any(|it| it.reason == "voters"), "{check:?}");
    roll_voters(&mut cluster, &["b", "c"], &four).await;
    roll_voters(&mut cluster, &["b", "c", "d"], &quorum(&["b", "c", "d"])).await;
    cluster.stop(&["a"]).await;
    cluster.nodes[0].resume_all(kind()).await.unwrap();
    cluster.assert_all_continue().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_voters_change_in_a_full_restart() {
    const FIVE: &[&str] = &["a", "b", "c", "d", "e"];
    let mut cluster = Cluster::with_workload(&voting(Setup::disk(), Mode::Quorum, THREE)).await;
    cluster.stop(THREE).await;
    cluster.start(FIVE, &voting(Setup::disk(), Mode::Quorum, FIVE)).await;
    cluster.assert_all_continue().await;
}
