//! The recipes of docs/guides/postgres.md: start, cancel and fence with other drivers.

#[allow(dead_code)]
#[path = "../../tests/support/mod.rs"]
mod support;

use handover::{Cx, Node, Result, Seeds, Step, Task};
use handover_postgres::Call;
use support::{SOON, Server};

async fn with_sqlx(url: &str, call: &Call, commits: bool) -> Result<bool> {
    use sqlx::Connection;

    let mut db = sqlx::PgConnection::connect(url).await?;
    // ANCHOR: sqlx
    let mut tx = db.begin().await?;
    let done = call.run_sqlx(&mut *tx).await?;
    // ANCHOR_END: sqlx
    if commits {
        tx.commit().await?
    } else {
        tx.rollback().await?
    }
    Ok(done)
}

async fn with_diesel(url: &str, call: &Call, commits: bool) -> Result<bool> {
    use diesel::sql_types::{Nullable, Text};
    use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};

    #[derive(diesel::QueryableByName)]
    struct Row {
        #[diesel(sql_type = Nullable<Text>)]
        outcome: Option<String>,
    }

    let tx = &mut AsyncPgConnection::establish(url).await?;
    tx.batch_execute("begin").await?;
    let query = diesel::sql_query(call.sql()).bind::<Text, _>(call.parameter());
    let done = call.check(query.get_result::<Row>(tx).await?.outcome.as_deref())?;
    tx.batch_execute(if commits { "commit" } else { "rollback" }).await?;
    Ok(done)
}

async fn with_sea_orm(url: &str, call: &Call, commits: bool) -> Result<bool> {
    use sea_orm::{ConnectionTrait, Database, DbBackend, Statement, TransactionTrait};

    let tx = Database::connect(url).await?.begin().await?;
    let values = [call.parameter().into()];
    let query = Statement::from_sql_and_values(DbBackend::Postgres, call.sql(), values);
    let row = tx.query_one_raw(query).await?;
    let outcome: Option<String> = row.map_or(Ok(None), |row| row.try_get("", "outcome"))?;
    let done = call.check(outcome.as_deref())?;
    if commits {
        tx.commit().await?
    } else {
        tx.rollback().await?
    }
    Ok(done)
}

async fn run(driver: &str, url: &str, call: &Call, commits: bool) -> Result<bool> {
    match driver {
        "sqlx" => with_sqlx(url, call, commits).await,
        "diesel" => with_diesel(url, call, commits).await,
        _ => with_sea_orm(url, call, commits).await,
    }
}

/// Passes its own fence with the driver that its arguments name, and is refused with an old token.
struct Fenced(String);

impl Task for Fenced {
    const KIND: &'static str = "fenced";
    type Args = String;
    type State = ();
    type Output = String;

    async fn step(&self, cx: &mut Cx, driver: &String, (): &mut ()) -> Result<Step<String>> {
        let fence = Call::fence(cx);
        run(driver, &self.0, &fence, true).await?;
        let admin = support::connect(&self.0).await?;
        let sql = "update handover.tasks set epoch = epoch + $1 where name = $2";
        admin.execute(sql, &[&1_i64, &cx.name()]).await?;
        let refusal = run(driver, &self.0, &fence, true).await.err();
        admin.execute(sql, &[&-1_i64, &cx.name()]).await?;
        Ok(Step::Done(refusal.map(|error| error.to_string()).unwrap_or_default()))
    }
}

#[needs::postgres]
#[tokio::test(flavor = "multi_thread")]
async fn each_driver_starts_cancels_and_fences_in_its_own_transaction() -> Result<()> {
    let server = Server::new().await;
    let (url, store) = (server.url(), server.store().await);
    let node = Node::builder("recipes").revision("1").store(store).seeds(Seeds::Store);
    let node = node.task(Fenced(url.clone())).start().await?;
    for driver in ["sqlx", "diesel", "sea-orm"] {
        let start = Call::start::<Fenced>(driver, &driver.to_owned())?;
        let cancel = Call::cancel(driver)?;
        run(driver, &url, &start, false).await?;
        assert!(!run(driver, &url, &cancel, true).await?, "the start was rolled back");
        run(driver, &url, &start, true).await?;
        let refusal = tokio::time::timeout(SOON, node.get::<Fenced>(driver).output()).await??;
        assert!(refusal.contains("has lost"), "{refusal}");

        server.execute(&format!("select handover.start('{driver}/2', 'other')")).await;
        let clash = Call::start::<Fenced>(&format!("{driver}/2"), &String::new())?;
        assert!(run(driver, &url, &clash, true).await.is_err());
        assert!(run(driver, &url, &Call::cancel(&format!("{driver}/2"))?, true).await?);
    }
    node.close().await;
    Ok(())
}
