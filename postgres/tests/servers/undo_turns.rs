//! The order in which polls assign cancelled runs for their undos.

use crate::support::Server;

#[needs::postgres]
#[tokio::test]
async fn polls_assign_undos_under_limits_rates_and_priorities() {
    let server = Server::new().await;
    let _store = server.store().await;
    server.execute(include_str!("undo_turns.sql")).await;
}
