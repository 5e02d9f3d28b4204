//! The numbers of declared tasks on the nodes.

use super::*;

impl Cluster {
    /// How often a consumer has continued on another node.
    fn moves(&self) -> usize {
        let moves =
            |reads: &Vec<(_, _, String)>| reads.windows(2).filter(|it| it[0].2 != it[1].2).count();
        self.world().reads.values().map(moves).sum()
    }

    /// Waits for these counts, and returns the moves since `before`, once they have ended.
    async fn settle(&self, expected: &[usize], before: &mut usize) -> usize {
        self.until_counts(expected).await;
        sleep(Duration::from_secs(8)).await;
        assert_eq!(self.counts(), expected);
        self.moves() - std::mem::replace(before, self.moves())
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn tasks_are_spread_with_the_fewest_moves() {
    for keeps in [Keeps::Memory, Keeps::Store] {
        let (mut cluster, mut moves) = (Cluster::new(keeps, &declaring("r1", 12), 2).await, 0);
        cluster.settle(&[6, 6], &mut moves).await;
        cluster.add(&declaring("r1", 12)).await;
        assert_eq!(cluster.settle(&[4, 4, 4], &mut moves).await, 4);
        assert_eq!(cluster.deploy(&declaring("r2", 12)).await, 12);
        assert_eq!(cluster.settle(&[4, 4, 4], &mut moves).await, 12);
        cluster.stop_oldest().await;
        assert_eq!(cluster.settle(&[6, 6], &mut moves).await, 4);
        for _ in 0..3 {
            cluster.add(&declaring("r2", 12)).await;
        }
        assert_eq!(cluster.settle(&[2, 2, 2, 3, 3], &mut moves).await, 6);
        cluster.assert_each_offset_once();
        cluster.nodes.remove(0).close().await;
        cluster.until_counts(&[3, 3, 3, 3]).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn tasks_are_even_again_after_an_outage_has_moved_them() {
    let cluster = Cluster::new(Keeps::Memory, &declaring("r1", 6), 3).await;
    cluster.until_counts(&[2, 2, 2]).await;
    cluster.world().is_away = true;
    sleep(MINUTE * 3).await;
    cluster.world().is_away = false;
    sleep(Duration::from_secs(20)).await;
    cluster.until_counts(&[2, 2, 2]).await;
    cluster.assert_each_offset_once();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_task_does_not_return_at_once_to_a_node_on_which_it_fails() {
    let cluster = Cluster::new(Keeps::Memory, &declaring("r1", 2), 2).await;
    cluster.until_counts(&[1, 1]).await;
    cluster.world().broken_node = Some("n1".into());
    // The other task has to try that node once, too.
    sleep(MINUTE * 2).await;
    for _ in 0..30 {
        assert_eq!(cluster.counts(), [0, 2]);
        sleep(Duration::from_secs(1)).await;
    }
}
