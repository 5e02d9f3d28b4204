//! A checkpoint of 4 KiB that does not compress, in turn with a bare, prepared `UPDATE` of as many bytes.

use std::time::Instant;

use anyhow::{Result, bail, ensure};
use handover::store::{Answer, Change, Checkpoint, Claim, Held, Store, Work, Write};
use handover::tasks::{Kind, Name};
use handover_postgres::Postgres;

use crate::{connect, fresh_database, spread};

pub(crate) async fn compare() -> Result<()> {
    let url = fresh_database("checkpoint").await?;
    let (store, db) = (Postgres::connect(&url).await?, connect(&url).await?);
    db.batch_execute(
        "create table bare (id int primary key, state bytea); insert into bare values (1, '')",
    )
    .await?;
    let update = db.prepare("update bare set state = $1 where id = 1").await?;
    let name = Name::new("t")?;
    let write = async |change| {
        let write = Write { name: name.clone(), run: uuid::Uuid::max(), change };
        store.write("a", "", &[write]).await.map(|written| written.answers)
    };
    let work = Work { kind: Kind::new("k")?, args: Vec::new().into(), nodes: Vec::new().into() };
    let claim = Claim { work, lease: 1, over: None, offer: None, fresh: false, revives: false };
    let [Answer::HoldsFrom(epoch, _)] = write(Change::Claim(claim)).await?[..] else {
        bail!("no claim")
    };
    let (mut bare, mut stored) = (Vec::new(), Vec::new());
    for seq in 0..2000 {
        let state: Vec<u8> = (0..4096).map(|_| rand::random()).collect();
        let begun = Instant::now();
        db.execute(&update, &[&state]).await?;
        bare.push(begun.elapsed());
        let checkpoint = Some(Checkpoint { seq, bytes: state.into() });
        let begun = Instant::now();
        let answers =
            write(Change::Keep { held: Held { lease: 1, epoch }, checkpoint, release: false })
                .await?;
        stored.push(begun.elapsed());
        ensure!(answers == [Answer::Holds(epoch)]);
    }
    println!("a bare UPDATE: {}\na checkpoint: {}", spread(bare), spread(stored));
    Ok(())
}
