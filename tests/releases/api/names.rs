//! Names, processes, groups and locks.

use std::future::ready as answer;

use futures_util::StreamExt;
use handover::errors::MailError;

use crate::{alone, ready, soon};

#[tokio::test]
async fn name_is_held_until_it_is_replaced() {
    let node = ready(alone()).await;
    let names = node.names();
    soon(names.ready()).await.unwrap();
    let first = names.register("worker/7", &"10.0.0.7:80").await.unwrap();
    assert!(names.register("worker/7", &"other").await.is_err());
    assert_eq!(names.lookup("worker/7").unwrap().meta::<String>().unwrap(), "10.0.0.7:80");
    let (name, holder) = soon(names.follow("worker/").next()).await.unwrap();
    assert_eq!((name.to_string(), holder.is_some()), ("worker/7".to_owned(), true));

    let _second = names.replacing().register("worker/7", &"other").await.unwrap();
    soon(first.lost()).await;
}

#[tokio::test]
async fn processes_answer_calls_and_get_their_groups_messages() {
    let node = ready(alone()).await;
    let names = node.names();
    soon(names.ready()).await.unwrap();
    let offline = names.call("user/7", "hello".to_owned()).await;
    assert!(matches!(offline, Err::<usize, _>(MailError::NotFound { .. })));
    let _user = names.process("user/7", &(), |line: String| answer(line.len())).await.unwrap();
    assert_eq!(names.call("user/7", "hello".to_owned()).await, Ok(5_usize));

    let _member = names.join_process("lobby", &(), |_: String| answer(())).await.unwrap();
    assert_eq!(names.publish("lobby", "hello".to_owned()).await, 1);
}

#[tokio::test]
async fn each_holder_of_a_lock_has_a_higher_token() {
    let node = ready(alone()).await;
    let names = node.names();
    let next = async || soon(names.lock("leader")).await.unwrap().token().unwrap().epoch;
    assert!(next().await < next().await);
}
