//! Large checkpoints, which the store writes as deltas and reads whole.

use std::time::Duration;

use handover::store::{Action, Answer, Change, Checkpoint, Command, End, Held, Poll, Sleep, Store};
use handover::tasks::{Epoch, Name};
use handover_postgres::{MIGRATIONS, Postgres};
use uuid::Uuid;

use crate::sql::{claim, epoch, write};
use crate::support::Server;

const ROWS: &str = "select count(*) from handover.deltas";

/// The run "t", and the checkpoint that it should have.
struct Run {
    store: Postgres,
    epoch: Epoch,
    seq: u64,
    bytes: Vec<u8>,
    dice: u64,
}

impl Run {
    /// A run whose checkpoint of about this length is stored as deltas.
    async fn start(server: &Server, len: usize) -> Self {
        let store = server.store().await;
        let epoch = epoch(write(&store, "a", claim(None)).await);
        let mut run = Self { store, epoch, seq: 0, bytes: Vec::new(), dice: 1 };
        run.bytes = run.noise(len);
        run.steps(4).await;
        assert_eq!(server.number(ROWS).await, 3);
        run
    }

    fn below(&mut self, bound: usize) -> usize {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.dice >> 33) as usize % bound
    }

    fn noise(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.below(256) as u8).collect()
    }

    /// Replaces so many bytes at a random place.
    fn edit(&mut self, removed: usize, added: usize) {
        let (at, new) = (self.below(self.bytes.len() - removed), self.noise(added));
        self.bytes.splice(at..at + removed, new);
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint { seq: self.seq, bytes: self.bytes.clone().into() }
    }

    const fn held(&self) -> Held {
        Held { lease: 1, epoch: self.epoch }
    }

    async fn save(&mut self) {
        self.seq += 1;
        let (held, checkpoint) = (self.held(), Some(self.checkpoint()));
        let keep = Change::Keep { held, checkpoint, release: false };
        self.epoch = epoch(write(&self.store, "a", keep).await);
    }

    async fn steps(&mut self, steps: usize) {
        for _ in 0..steps {
            self.edit(0, 500);
            self.save().await;
        }
    }

    async fn apply(&self, action: Action) -> Answer {
        let command = Command::new(name(), Uuid::max(), action);
        self.store.apply("a", &[command]).await.unwrap().remove(0)
    }

    async fn assert_is_stored(&self) {
        let stored = self.store.checkpoint(&name(), Uuid::max()).await.unwrap();
        assert!(stored == Some(self.checkpoint()), "checkpoint {}", self.seq);
    }
}

fn name() -> Name {
    Name::new("t").unwrap()
}

#[needs::postgres]
#[tokio::test]
async fn each_checkpoint_reads_back_whole_and_its_rows_stay_in_proportion() {
    let server = Server::new().await;
    let (mut run, client) = (Run::start(&server, 60_000).await, server.client().await);
    let (mut longest, mut compactions) = (0, 0);
    for step in 0..400 {
        for _ in 0..run.below(4) {
            let (removed, added) = (run.below(600), run.below(600));
            run.edit(removed, added);
        }
        match step % 100 {
            20 => run.bytes.rotate_left(10_000),
            40 => run.bytes.extend_from_within(..20_000),
            60 => run.bytes.truncate(50_000),
            _ if step == 290 => run.bytes = run.noise(60_000),
            _ if step == 295 => run.bytes.truncate(4000),
            _ if step == 296 => run.bytes = run.noise(60_000),
            _ => {}
        }
        run.save().await;
        run.assert_is_stored().await;
        let len = run.below(70_000);
        let prefix = run.store.checkpoint_prefix(&name(), Uuid::max(), len).await.unwrap().unwrap();
        assert!(prefix == run.bytes[..len.min(run.bytes.len())], "step {step}");

        let sql = "select count(*), coalesce(sum(octet_length(bytes)), 0) from handover.deltas";
        let row = client.query_one(sql, &[]).await.unwrap();
        let (rows, bytes): (i64, i64) = (row.get(0), row.get(1));
        assert!(bytes as usize <= 3 * run.bytes.len() + (32 << 10));
        (longest, compactions) = (longest.max(rows), compactions + usize::from(rows == 1));
    }
    assert!(longest > 32 && (3..20).contains(&compactions), "{longest}, {compactions}");
}

#[needs::postgres]
#[tokio::test]
async fn a_task_that_sleeps_after_each_step_continues_its_deltas_on_any_node() {
    let server = Server::new().await;
    let mut run = Run::start(&server, 60_000).await;
    for rows in 4..8 {
        run.edit(0, 500);
        run.seq += 1;
        epoch(
            run.apply(Action::Sleep(Sleep::new(run.held(), run.checkpoint(), Duration::ZERO)))
                .await,
        );
        assert_eq!(server.number(ROWS).await, rows);
        run.store = server.store().await;
        let woken = write(&run.store, "a", claim(None)).await;
        run.epoch = epoch(woken.clone());
        assert!(woken == Answer::HoldsFrom(run.epoch, Some(run.checkpoint())));
    }
}

#[needs::postgres]
#[tokio::test]
async fn a_failover_that_loses_the_base_costs_one_whole_checkpoint() {
    let mut primary = Server::new().await;
    let mut run = Run::start(&primary, 60_000).await;
    let mut standby = primary.stale_standby().await;
    run.steps(2).await;
    primary.kill();
    standby.execute("select pg_promote()").await;
    standby.kill();
    standby.port = primary.port;
    standby.start().await;
    while run.store.poll("a", "", &Poll::default(), &[]).await.is_err() {}
    // The first call finds the connection of the writes broken.
    _ = run.store.write("a", "", &[]).await;
    for rows in 1..4 {
        run.steps(1).await;
        assert_eq!(standby.number(ROWS).await, rows);
    }
    _ = run.store.checkpoint(&name(), Uuid::max()).await;
    run.assert_is_stored().await;
}

#[needs::postgres]
#[tokio::test]
async fn deltas_stay_with_a_failure_and_go_with_every_other_end() {
    let server = Server::new().await;
    // The migration must let this role delete deltas.
    let role = "create role cancels; grant usage on schema handover to cancels;
        grant select, update on handover.tasks to cancels; grant insert on handover.freed to cancels";
    server.execute(&format!("{}; {role}", MIGRATIONS[0])).await;
    let end = async |run: &Run, end, retention| {
        let change = Change::End { held: Some(run.held()), end, checkpoint: None, retention };
        write(&run.store, "a", change).await
    };
    let (failed, hour) = (|| End::Failed("no".into()), Duration::from_secs(3600));
    for way in 0..7 {
        let run = Run::start(&server, 60_000).await;
        match way {
            0 => drop(end(&run, End::Finished(Vec::new().into()), hour).await),
            1 => drop(end(&run, End::Cancelled, hour).await),
            2 => server.execute("set role cancels; select handover.cancel('t')").await,
            3 => server.execute("delete from handover.tasks").await,
            4 => server.execute("truncate handover.tasks").await,
            5 => {
                end(&run, failed(), hour).await;
                let answer = write(&run.store, "b", claim(None)).await;
                assert!(answer == Answer::Ended(failed(), Some(run.checkpoint())));
                server.execute("select handover.start('t', 'k', again => true)").await;
            }
            _ => {
                server.execute("select handover.note_retentions('{k}', '{0}')").await;
                end(&run, failed(), Duration::ZERO).await;
                run.store
                    .poll("a", "", &Poll { beat: true, ..Poll::default() }, &[])
                    .await
                    .unwrap();
            }
        }
        assert_eq!(server.number(ROWS).await, 0, "way {way}");
        server.execute("delete from handover.tasks; delete from handover.sessions").await;
    }
}

#[needs::postgres]
#[tokio::test]
async fn damaged_rows_fail_no_request_and_do_not_restart_the_run() {
    let server = Server::new().await;
    for damage in [
        "delete from handover.deltas where number = 0",
        "delete from handover.deltas",
        "update handover.deltas set starts = '{9, null, -1}'",
        "update handover.deltas set starts = '{}', size = -1",
        "update handover.deltas set sources = '{9223372036854775807, -5, 8589934591}'",
        "update handover.deltas set bytes = ''",
    ] {
        let run = Run::start(&server, 60_000).await;
        server.execute(damage).await;
        let answer = write(&run.store, "b", claim(Some("a"))).await;
        assert!(
            matches!(answer, Answer::HoldsFrom(_, Some(it)) if it != run.checkpoint()),
            "{damage}"
        );
        server.execute("delete from handover.tasks").await;
    }
}
