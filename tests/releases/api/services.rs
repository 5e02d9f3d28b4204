//! A service's `main`, and the crates `handover-admin`, `handover-postgres` and `handover-schedule`.

use std::process::ExitCode;

use axum::Router;
use handover::prelude::*;
use handover::{Key, Mode, Seeds};
use handover_admin::{Admin, SetupError};
use handover_postgres::Postgres;
use handover_postgres::tokio_postgres::Transaction;
use handover_schedule::jiff::ZonedDateTime;
use handover_schedule::{Missed, ScheduleError, Schedules, Times};

use crate::{Double, SOON, alone, ready, soon};

async fn _service() {
    handover_admin::run(Node::from_env("shop").task(Double), |_node| Router::new()).await;
}

async fn _own_main(schedules: Schedules) -> Result<ExitCode> {
    let metrics = handover_admin::record_metrics()?;
    let node = Node::builder("shop")
        .node_id("shop-0")
        .listen("0.0.0.0:7946")
        .key(Key::from_secret("a secret that all nodes share")?)
        .seeds(Seeds::Dns("shop-headless:7946".to_owned()))
        .mode(Mode::External)
        .store(Postgres::connect("postgres://shop@db/shop").await?)
        .data_dir("/var/lib/shop")
        .wait_for_cluster(true)
        .wait_for_successor(true)
        .task(schedules.clone())
        .start()
        .await?;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:7070").await?;
    tokio::spawn(handover_admin::serve(listener, Admin::new(&node).metrics(metrics).router()?));
    schedules.start(&node).await?;
    node.drain_on(handover::signal::term_or_int()).await;
    node.leave().await?;
    Ok(node.drain().await.exit_code())
}

async fn _in_a_transaction(transaction: &Transaction<'_>, cx: &Cx) -> Result<()> {
    handover_postgres::fence(transaction, cx).await?;
    handover_postgres::start::<Double>(transaction, "a", &1).await?;
    Ok(handover_postgres::enqueue::<Double>(transaction, "b", &1, &Enqueue::default()).await?)
}

#[tokio::test]
async fn admin_router_is_built_or_refused() {
    let node = ready(alone()).await;
    let admin = |change| Admin::new(&node).read_token("0123456789abcdef").change_token(change);
    let _: Router = admin("fedcba9876543210").router().unwrap();
    let _: Router<u8> = admin("fedcba9876543210").router_at("/admin").unwrap();
    assert_eq!(admin("0123456789abcdef").router::<()>().unwrap_err(), SetupError::SameTokens);
    soon(node.close()).await;
}

/// A service that starts with one of them must start after an upgrade, whatever it is warned of.
#[test]
fn accepted_cron_expressions_stay_accepted() {
    for cron in [
        "30 2 * * *",
        " 0 9 * * MON-FRI\n",
        "*/10 * * * * *",
        "@daily",
        "0 0 1 * 1",
        "*/90 * * * *",
        "0 */36 * * *",
        "0 0 */45 * *",
        "0 0 0 1 1 * 2020",
    ] {
        let times = Times::new(cron, "Europe/Berlin", Missed::Once).expect(cron);
        let times = times.missed_after(SOON);
        let args = |time: &ZonedDateTime| time.timestamp().as_second().unsigned_abs();
        let schedules = Schedules::default().add::<Double>("a", times.clone(), args).expect(cron);
        let again = schedules.add::<Double>("a", times, args);
        assert!(matches!(again, Err(ScheduleError::Duplicate(_))));
    }
    let new = |cron, zone| Times::new(cron, zone, Missed::Skip);
    assert!(matches!(new("often", "UTC"), Err(ScheduleError::Expression { .. })));
    assert!(matches!(new("@daily", "Nowhere"), Err(ScheduleError::Zone(_))));
}
