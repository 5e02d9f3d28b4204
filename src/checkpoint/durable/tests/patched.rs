//! Checkpoints of serving tasks that are stored as deltas, and what an older release finds of them.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;
use crate::messaging::attachment::{Attachment, own_state, reduce};

fn noise(seed: u64, len: usize) -> String {
    let letters = SmallRng::seed_from_u64(seed).sample_iter(rand::distr::Alphanumeric);
    letters.take(len).map(char::from).collect()
}

/// A room with a text and a backlog of these lengths, after so many writes.
fn room((text, backlog): (usize, u64), seq: u64, writes: u64) -> (Header, Bytes) {
    let mut state = Bytes::from(format!("{writes}{}", noise(0, text)));
    let events = Vec::from_iter((writes..writes + backlog).map(|number| noise(number, 500)));
    let page = json!({"r": 1, "n": writes, "a": [1, 0], "e": [[[1, 0], events]]});
    let contents = crate::msgpack::encode(&json!({"e": page, "p": seq})).unwrap();
    let mut header = header("a", 1, seq, "w", &state);
    Attachment::BehindState(contents).attach(&mut header, &mut state);
    (header, state)
}

fn killed(disk: &FailingDisk) -> FailingDisk {
    disk.after_power_loss(0)
}

/// The checkpoints that 0.3.0 reads, the newest last.
fn whole_rows(disk: &FailingDisk) -> Vec<(Header, Bytes)> {
    let database = disk.open().unwrap().unwrap();
    let table = database.begin_read().unwrap().open_table(Table::Checkpoints.definition()).unwrap();
    let rows = table.iter().unwrap().map(|row| Bytes::copy_from_slice(row.unwrap().1.value()));
    rows.map(|row| envelope::decode(&row).unwrap()).collect()
}

#[test]
fn after_a_kill_this_release_finds_each_checkpoint_and_an_older_one_each_state() {
    for size in [(50_000, 1), (10, 100)] {
        let (disk, mut rng) = (FailingDisk::default(), SmallRng::seed_from_u64(1));
        let (store, mut writes, mut whole) = (on(&disk), 0, 0);
        store.reduce_with(reduce);
        for seq in 1..=40 {
            writes += u64::from(rng.random_ratio(1, 3));
            let last = room(size, seq, writes);
            store.write(put_as(last.0.clone(), &last.1)).unwrap();
            let old = whole_rows(&killed(&disk));
            assert_eq!(own_state(&old.last().unwrap().1), own_state(&last.1));
            assert!(old.len() <= 4, "{} rows", old.len());
            whole += u64::from(old.last() == Some(&last));
            assert_eq!(read(&store, &last.0), Ok(Some(last.clone())));
            assert_eq!(read(&on(&killed(&disk)), &last.0), Ok(Some(last)));
        }
        assert!(whole <= if size.1 == 1 { writes + 1 } else { 3 }, "{whole} whole rows");
        drop(store);
        let closed = whole_rows(&disk);
        assert_eq!((closed.len(), closed.last()), (2, Some(&room(size, 40, writes))));
    }
}

#[test]
fn patches_are_dropped_once_an_older_release_has_written_the_file() {
    let disk = FailingDisk::default();
    let (store, rooms) = (on(&disk), [1, 2].map(|seq| room((50_000, 1), seq, 0)));
    store.reduce_with(reduce);
    rooms.iter().for_each(|(header, state)| store.write(put_as(header.clone(), state)).unwrap());
    let disk = killed(&disk);
    let database = disk.open().unwrap().unwrap();
    let transaction = database.begin_write().unwrap();
    transaction.open_table(COMMITS).unwrap().insert((), 3).unwrap();
    transaction.commit().unwrap();
    drop(database);
    on(&disk).write(write("b", 1)).unwrap();
    assert_eq!(on(&disk).runs().unwrap()[0].checkpoints, [rooms[0].0.clone()]);
}
