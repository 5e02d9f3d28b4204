//! Actors need links, and nodes that share only the store say so.

use super::*;
use crate::node::tests::logging::log_of_this_thread;

#[tokio::test(start_paused = true)]
async fn hosts_without_a_link_warn_once_and_show_it() {
    for is_linked in [true, false] {
        let (log, _listening) = log_of_this_thread();
        let store = MemoryStore::with_clock(Arc::new(TokioClock));
        let start =
            |id, seed| ready(Stage::node(id, seed, Some(&store)).actor(List(Arc::default())));
        let a = start("a", None).await;
        let _b = start("b", is_linked.then_some(&a)).await;
        sleep(60 * SECOND).await;
        let troubles = a.overview().await.unwrap().troubles;
        let is_shown = troubles.iter().any(|it| it.why.reason == "actors_not_linked");
        let log = std::fs::read_to_string(log.path()).unwrap();
        let warnings = log.matches("shares only the store with b,").count();
        assert_eq!((is_shown, warnings), (!is_linked, usize::from(!is_linked)));
    }
}
