//! Names that nodes hold.

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;

use futures_util::{FutureExt, StreamExt};

use super::*;
use crate::errors::{MailError, RegisterNameError};
use crate::link::Receive;
use crate::messaging::{Body, WireMessage};
use crate::names::{Consent, Held, Holders, Names, Registered};
use crate::rules::names::Scope;

/// The holder in the stream's next item.
async fn next_holder(holders: &mut Holders) -> Option<Registered> {
    timeout(SOON, holders.next()).await.unwrap().unwrap().1
}

async fn cluster() -> [Node; 3] {
    let a = start("a", None).await;
    let (b, c) = tokio::join!(start("b", Some(&a)), start("c", Some(&a)));
    [a, b, c]
}

#[tokio::test(start_paused = true)]
async fn a_name_is_held_by_one_node_seen_by_all_and_free_when_its_guard_is_dropped() {
    let [a, b, c] = cluster().await;
    let held = a.names().register("user/7", &("ws", 1)).await.unwrap();
    let here = a.names().lookup("user/7").expect("who has registered it sees it at once");
    assert_eq!(here.meta::<(String, u32)>().unwrap(), ("ws".into(), 1));
    assert!(here.meta::<bool>().is_err());
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    for node in [&b, &c] {
        assert_eq!(node.names().whereis("user/7").unwrap().as_str(), "a");
    }

    let taken = b.names().register("user/7", &()).await.unwrap_err();
    assert!(matches!(&taken, RegisterNameError::Taken { by, .. } if by.as_str() == "a"), "{taken}");
    held.update(&("ws", 2)).await.unwrap();
    until("all see the update", || {
        let new = |node: &Node| node.names().lookup("user/7")?.meta::<(String, u32)>().ok();
        [&a, &b, &c].iter().all(|node| new(node).is_some_and(|(_, version)| version == 2))
    })
    .await;

    let error = b.names().register("user/8", &"x".repeat(2_000)).await.unwrap_err();
    assert!(matches!(error, RegisterNameError::Meta(_)), "{error}");
    let error = b.names().register("room/~8", &()).await.unwrap_err();
    assert!(matches!(error, RegisterNameError::Member { .. }), "{error}");
    assert_eq!(b.names().keys("user"), [Name::new("user/7").unwrap()]);
    let seen = b.names().lookup("user/7").unwrap();
    assert!(seen.is_reachable() && b.names().age(&seen).is_zero());

    let epoch = held.get().unwrap().epoch();
    drop(held);
    until("it is free", || b.names().lookup("user/7").is_none()).await;
    let again = b.names().register("user/7", &()).await.unwrap();
    assert!(again.get().unwrap().epoch() > epoch, "a fencing token");
}

#[tokio::test(start_paused = true)]
async fn many_names_go_at_once_and_go_with_their_node() {
    let [a, b, c] = cluster().await;
    let names = (0..10_000).map(|i| (format!("user/{i}"), ()));
    let (held, refused) = a.names().register_all(names, Consent::Arbitrated).await.unwrap();
    assert_eq!((held.len(), refused.len()), (10_000, 0));
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    assert_eq!(c.names().count(), 10_000);
    assert_eq!(c.names().list("user/999").len(), 11);
    assert_eq!(c.names().select(|name| name.name().as_str().ends_with("77")).len(), 100);
    let twice = [("user/1", ()), ("new", ()), ("new", ())];
    let (held_by_b, refused) = b.names().register_all(twice, Consent::Local).await.unwrap();
    assert_eq!((held_by_b.len(), refused.len()), (1, 2), "{refused:?}");

    let mut holders = c.names().follow("user/5");
    assert_eq!(holders.snapshot().len(), 1_111);
    timeout(SOON, a.leave()).await.unwrap().unwrap();
    until("its names are gone", || b.names().count() == 1 && c.names().count() == 1).await;
    // A follower of a part of them need not keep up with all.
    for _ in 0..1_111 {
        assert!(next_holder(&mut holders).await.is_none());
    }
    assert!(held[0].get().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_late_knows_all_names_and_a_dead_ones_are_free() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let names = (0..3_000).map(|i| (format!("t{i}"), i));
    let held = b.names().register_all(names, Consent::Local).await.unwrap().0;
    let c = start("c", Some(&a)).await;
    until("it has links to both", || c.peers().iter().filter(|peer| peer.linked).count() == 2)
        .await;
    timeout(SOON, c.names().ready()).await.unwrap().unwrap();
    assert_eq!(c.names().count(), 3_000);
    assert_eq!(c.names().lookup("t2999").unwrap().meta::<u32>().unwrap(), 2_999);
    let mut holders = c.names().follow("t7");
    assert_eq!(holders.snapshot().len(), 111);
    b.close().await;
    until("the dead hold nothing", || c.names().lookup("t7").is_none()).await;
    assert!(next_holder(&mut holders).await.is_none());
    // The other one may not know of the death yet.
    let again = loop {
        match c.names().register("t7", &()).await {
            Ok(again) => break again,
            Err(error) => assert!(matches!(error, RegisterNameError::Taken { .. }), "{error}"),
        }
        sleep(Duration::from_millis(10)).await;
    };
    assert_eq!(again.get().unwrap().node().as_str(), "c");
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn a_process_answers_from_every_node_and_who_calls_nobody_is_told_why() {
    let [a, b, c] = cluster().await;
    let mut sum = 0u64;
    let add = move |by: u64| {
        sum += by;
        std::future::ready(sum)
    };
    let adder = a.names().process("adder", &(), add).await.unwrap();
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    for (node, sum) in [(&a, 3u64), (&b, 6), (&c, 9)] {
        assert_eq!(node.names().call::<u64, u64>("adder", 3).await.unwrap(), sum);
    }
    c.names().cast("adder", 1u64).await.unwrap();
    assert_eq!(c.names().call::<_, u64>("adder", 0u64).await.unwrap(), 10, "in order");
    // Another type that is written alike will do, here as there.
    assert_eq!(a.names().call::<u8, u16>("adder", 1).await.unwrap(), 11);

    let names = b.names();
    let error = names.call::<_, u64>("adder", "one".to_owned()).await.unwrap_err();
    assert!(matches!(error, MailError::Refused { .. }), "{error}");
    let error = names.call::<_, u64>("nobody", 1u64).await.unwrap_err();
    assert!(matches!(error, MailError::NotFound { .. }), "{error}");
    let _mute = a.names().register("mute", &()).await.unwrap();
    until("b knows of it", || names.lookup("mute").is_some()).await;
    let error = names.call::<_, u64>("mute", 1u64).await.unwrap_err();
    assert!(matches!(error, MailError::NotFound { .. }), "{error}");
    drop(adder);
    until("its name is free", || names.lookup("adder").is_none()).await;
    a.names().process("adder", &(), std::future::ready::<u64>).await.unwrap().forget();
    until("b knows of it", || names.lookup("adder").is_some()).await;
    assert_eq!(names.call::<_, u64>("adder", 7u64).await.unwrap(), 7, "it serves without a guard");
}

#[tokio::test(start_paused = true)]
async fn what_is_sent_to_a_node_that_is_gone_leaves_nothing_behind() {
    let [a, b, c] = cluster().await;
    let (gone, router, to) =
        (b.session().clone(), &a.local().shared_state.router, Name::new("x").unwrap());
    b.leave().await.unwrap();
    let is_there = || a.peers().iter().any(|peer| peer.session == gone && peer.gone.is_none());
    until("it is gone", || !is_there()).await;
    for _ in 0..20 {
        let _ = router.cast(&gone, &to, Body::new(1u8)).await;
        sleep(Duration::from_millis(10)).await;
    }
    assert!(router.cast(&gone, &to, Body::new(1u8)).await.is_err());
    assert_eq!(router.counted(), 0);
    drop(c);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_panics_ends_its_process_and_a_slow_one_is_not_waited_for() {
    let [a, b, _c] = cluster().await;
    let handler = |how: String| async move {
        match how.as_str() {
            "panic" => panic!("as it was told"),
            "wait" => std::future::pending().await,
            _ => {}
        }
    };
    let fragile = a.names().process("fragile", &(), handler).await.unwrap();
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    let names = b.names();
    let error = names.call::<_, ()>("fragile", "panic".to_owned()).await.unwrap_err();
    assert!(matches!(error, MailError::Ended { .. }), "{error}");
    until("its name is free", || names.lookup("fragile").is_none()).await;
    until("it has ended", || fragile.has_ended()).await;

    let slow = a.names().process("slow", &(), handler).await.unwrap();
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    let soon = Duration::from_millis(50);
    let error = names.call_within::<_, ()>(soon, "slow", "wait".to_owned()).await.unwrap_err();
    assert!(matches!(error, MailError::TimedOut { .. }), "{error}");
    let later = Duration::from_secs(5);
    let calls = (0..2_000).map(|_| names.call_within::<_, ()>(later, "slow", String::new()));
    let answers = futures_util::future::join_all(calls).await;
    let full = answers.iter().filter(|answer| matches!(answer, Err(MailError::Full { .. })));
    assert_eq!(full.count(), 2_000 - 1_024, "so many wait, and there is no room for more");
    let full = a.names().call::<_, ()>("slow", String::new()).await;
    assert!(matches!(full, Err(MailError::Full { .. })), "{full:?}");
    drop(slow);
}

#[tokio::test(start_paused = true)]
async fn who_sends_faster_than_a_process_elsewhere_takes_waits_and_nothing_is_lost() {
    let [a, b, c] = cluster().await;
    let open = Arc::new(tokio::sync::Semaphore::new(0));
    let heard = Arc::new(Mutex::new(Vec::new()));
    let (gate, list) = (open.clone(), heard.clone());
    let handler = move |number: u32| {
        let (gate, list) = (gate.clone(), list.clone());
        async move {
            gate.acquire().await.unwrap().forget();
            list.lock().unwrap().push(number);
        }
    };
    let _slow = a.names().process("slow", &(), handler).await.unwrap();
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    let (sent, names) = (Arc::new(AtomicUsize::new(0)), [b.names(), c.names()]);
    let senders = names.clone().into_iter().enumerate().map(|(sender, names)| {
        let sent = sent.clone();
        tokio::spawn(async move {
            for i in 0..10_000 {
                names.cast("slow", sender as u32 * 10_000 + i).await.unwrap();
                sent.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let senders: Vec<_> = senders.collect();
    until("both wait", || sent.load(Ordering::Relaxed) >= 2 * 256).await;
    sleep(Duration::from_millis(50)).await;
    // One is out of the mailbox, which its sender may have asked for by now.
    assert!(sent.load(Ordering::Relaxed) <= 2 * 256 + 1);
    open.add_permits(20_000);
    for sender in senders {
        timeout(SOON, sender).await.unwrap().unwrap();
    }
    until("all have arrived", || heard.lock().unwrap().len() == 20_000).await;
    let heard = heard.lock().unwrap();
    for of in [0, 10_000] {
        let its = heard.iter().filter(|number| (of..of + 10_000).contains(*number));
        assert!(its.is_sorted(), "in order");
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_is_told_and_asked_as_one_and_loses_those_that_go() {
    let [a, b, c] = cluster().await;
    let heard = Arc::new(AtomicUsize::new(0));
    let mut members = Vec::new();
    for node in [&a, &b, &c, &c] {
        let (heard, here) = (heard.clone(), node.session().node.to_string());
        let handler = move |_: String| {
            heard.fetch_add(1, Ordering::Relaxed);
            std::future::ready(here.clone())
        };
        members.push(node.names().join_process("room/1", &(), handler).await.unwrap());
    }
    until("all are there", || [&a, &b, &c].iter().all(|n| n.names().members("room/1").len() == 4))
        .await;
    assert_eq!(c.names().local_members("room/1").len(), 2);
    assert!(a.names().members("room").is_empty());
    assert_eq!(b.names().groups(), ["room/1"]);
    assert_eq!(a.names().publish("room/1", "hello".to_owned()).await, 4);
    let answers = a.names().multi_call::<_, String>(SOON, "room/1", "who?".to_owned()).await;
    let mut nodes: Vec<String> = answers.into_iter().map(|(_, answer)| answer.unwrap()).collect();
    nodes.sort();
    assert_eq!(nodes, ["a", "b", "c", "c"]);
    assert_eq!(heard.load(Ordering::Relaxed), 8);
    let _mute = b.names().join("room/1", &()).await.unwrap();
    until("a knows it", || a.names().members("room/1").len() == 5).await;
    let answers = a.names().multi_call::<_, String>(SOON, "room/1", "who?".to_owned()).await;
    let failed =
        answers.iter().filter_map(|(member, answer)| Some((member, answer.as_ref().err()?)));
    let failed: Vec<_> = failed.map(|(member, error)| (member.node().as_str(), error)).collect();
    assert!(matches!(failed[..], [("b", MailError::NotFound { .. })]), "{failed:?}");

    let mut members = a.names().follow_group("room/1");
    assert_eq!(members.snapshot().len(), 5);
    timeout(SOON, c.leave()).await.unwrap().unwrap();
    for _ in 0..2 {
        assert!(next_holder(&mut members).await.is_none());
    }
    assert_eq!(b.names().members("room/1").len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_followed_and_an_ask_waits_for_slow_members_only_until_its_timeout() {
    let [a, b, c] = cluster().await;
    let mut members = a.names().follow_group("room");
    let member = b.names().join("room", &1).await.unwrap();
    let mut next = async || next_holder(&mut members).await.map(|it| it.meta::<u8>().unwrap());
    assert_eq!(next().await, Some(1));
    member.update(&2).await.unwrap();
    assert_eq!(next().await, Some(2));
    member.release().await;
    assert_eq!(next().await, None);

    let quick = std::future::ready::<u32>;
    let _quick = b.names().join_process("room", &(), quick).await.unwrap();
    let slow = |_: u32| std::future::pending::<u32>();
    let _slow = c.names().join_process("room", &(), slow).await.unwrap();
    until("both are there", || a.names().members("room").len() == 2).await;
    let patience = Duration::from_millis(500);
    let answers = a.names().multi_call::<_, u32>(patience, "room", 7u32).await;
    let of = |node: &str| answers.iter().find(|(member, _)| member.node().as_str() == node);
    assert!(matches!(of("b"), Some((_, Ok(7)))), "{answers:?}");
    assert!(matches!(of("c"), Some((_, Err(MailError::TimedOut { .. })))), "{answers:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_had_by_one_after_the_other_with_rising_tokens() {
    let nodes = cluster().await;
    let (inside, tokens) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(Vec::new())));
    let work = nodes.iter().cycle().take(9).map(|node| {
        let (names, inside, tokens) = (node.names(), inside.clone(), tokens.clone());
        async move {
            let work = |lock: Held| async move {
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "nobody else is");
                sleep(Duration::from_millis(5)).await;
                tokens.lock().unwrap().push(lock.token().unwrap());
                inside.fetch_sub(1, Ordering::SeqCst);
            };
            names.with_lock("billing", work).await.unwrap();
        }
    });
    timeout(SOON, futures_util::future::join_all(work)).await.unwrap();
    let tokens = tokens.lock().unwrap();
    assert!(
        tokens.len() == 9 && tokens.is_sorted_by(|a, b| b.accepted_over(Some(a))),
        "{tokens:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_message_to_the_former_holder_is_forwarded_once_and_answered() {
    let [a, b, c] = cluster().await;
    let serve = async |node: &Node| {
        let here = node.session().node.to_string();
        node.names().process("mover", &(), move |(): ()| std::future::ready(here.clone())).await
    };
    let first = serve(&a).await.unwrap();
    until("c knows it", || c.names().lookup("mover").is_some()).await;
    let before = c.names().lookup("mover").unwrap();
    first.stop().await;
    let is_free = || [&b, &c].iter().all(|node| node.names().lookup("mover").is_none());
    until("all know that it is free", is_free).await;
    let second = serve(&b).await.unwrap();
    until("a knows the new one", || a.names().whereis("mover").is_some()).await;
    let call = || Body::new(());
    assert_eq!(c.names().call_to::<String>(SOON, &before, call()).await.unwrap(), "b");
    second.stop().await;
    let is_free = || [&a, &c].iter().all(|node| node.names().lookup("mover").is_none());
    until("nobody has it", is_free).await;
    let error = c.names().call_to::<String>(SOON, &before, call()).await.unwrap_err();
    assert!(matches!(error, MailError::NotFound { .. }), "{error}");
}

/// Nodes that disagree about who has a name could send it round for ever.
#[tokio::test(start_paused = true)]
async fn a_message_that_was_forwarded_once_goes_no_further() {
    let [a, b, c] = cluster().await;
    let heard = Arc::new(Mutex::new(Vec::new()));
    let list = heard.clone();
    let note = move |said: String| {
        list.lock().unwrap().push(said);
        std::future::ready(())
    };
    let _there = b.names().process("mover", &(), note).await.unwrap();
    until("a knows it, and the way there", || {
        let linked = a.peers().iter().any(|peer| peer.session == *b.session() && peer.linked);
        linked && a.names().lookup("mover").is_some()
    })
    .await;
    let post = |said: &str, from| {
        let body = Body::new(said.to_owned()).encoded().unwrap();
        let to = Name::new("mover").unwrap();
        let letter = WireMessage::Post {
            to,
            body,
            call: None,
            number: None,
            from,
            purpose: None,
            left_ms: None,
        };
        a.local()
            .shared_state
            .routers
            .receive(c.session(), wire::encode(&(Scope::All, letter)).unwrap());
    };
    post("forwarded", Some(c.session().clone()));
    // What came first to a would arrive first.
    post("sent", None);
    until("b is told something", || !heard.lock().unwrap().is_empty()).await;
    assert_eq!(*heard.lock().unwrap(), ["sent"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_calls_a_name_that_moved_away_or_whose_node_dies_is_told_so() {
    let a = start_real("a", None).await;
    let (b, c) = tokio::join!(start_real("b", Some(&a)), start_real("c", Some(&a)));
    let never = |(): ()| std::future::pending::<()>();
    let first = a.names().process("mover", &(), never).await.unwrap();
    until("c knows it", || c.names().lookup("mover").is_some()).await;
    let before = c.names().lookup("mover").unwrap();
    first.stop().await;
    let is_free = || [&b, &c].iter().all(|node| node.names().lookup("mover").is_none());
    until("all know that it is free", is_free).await;
    let _second = c.names().process("mover", &(), never).await.unwrap();
    // Who sent it holds the name by now: nobody sends it back.
    let error = c.names().call_to::<()>(SOON, &before, Body::new(())).await.unwrap_err();
    assert!(matches!(&error, MailError::Moved { to, .. } if to.as_str() == "c"), "{error}");

    let (asked, is_asked) = oneshot::channel();
    let mut asked = Some(asked);
    // It hangs: one that saw its node end would say so over the link, which stands a moment longer.
    let (_hangs, end) = std::sync::mpsc::channel::<()>();
    let deaf = move |(): ()| {
        asked.take().map(|asked| asked.send(()));
        let _ = tokio::task::block_in_place(|| end.recv());
        std::future::ready(())
    };
    let _deaf = a.names().process("deaf", &(), deaf).await.unwrap();
    until("c knows it", || c.names().lookup("deaf").is_some()).await;
    let names = c.names();
    let call = tokio::spawn(async move { names.call_within::<_, ()>(SOON * 2, "deaf", ()).await });
    timeout(SOON, is_asked).await.unwrap().unwrap();
    let seen = c.names().lookup("deaf").unwrap();
    assert!(c.names().age(&seen).is_zero());
    a.close().await;
    let error = timeout(SOON, call).await.unwrap().unwrap().unwrap_err();
    assert!(matches!(&error, MailError::Unreachable { by, .. } if by.as_str() == "a"), "{error}");
    // It may have fallen silent that long before the link was taken for broken.
    until("its age counts", || c.names().age(&seen) >= timing().silence_floor / 2).await;
}

/// Can be neither written nor read.
#[derive(Debug)]
struct Unwritten;

impl Serialize for Unwritten {
    fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom("it stays where it is"))
    }
}

impl<'de> Deserialize<'de> for Unwritten {
    fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(serde::de::Error::custom("it was never written"))
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_node_says_to_itself_is_not_encoded() {
    let [a, b, _c] = cluster().await;
    let _echo = a.names().process("echo", &(), std::future::ready::<Unwritten>).await.unwrap();
    until("b knows it", || b.names().lookup("echo").is_some()).await;
    a.names().call::<_, Unwritten>("echo", Unwritten).await.unwrap();
    let error = b.names().call::<_, Unwritten>("echo", Unwritten).await.unwrap_err();
    assert!(matches!(error, MailError::Refused { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn names_are_registered_without_delay_while_nodes_come_and_go() {
    let a = start("a", None).await;
    let b = start("b", Some(&a)).await;
    let is_over = Arc::new(AtomicBool::new(false));
    let registering = tokio::spawn({
        let (names, is_over) = (a.names(), is_over.clone());
        async move {
            let mut held = Vec::new();
            while !is_over.load(Ordering::Relaxed) || held.len() < 10 {
                let name = format!("user/{}", held.len());
                // Far less than it takes to give up a node that has said nothing.
                let registered = timeout(timing().silence_floor / 2, names.register(name, &()));
                held.push(registered.await.expect("without delay").unwrap());
                sleep(Duration::from_millis(1)).await;
            }
            held
        }
    });
    for round in 0..6 {
        let c = start(&format!("c{round}"), Some(&b)).await;
        match round % 2 {
            0 => c.close().await,
            // A peer that it has just met may not have heard its goodbye, and finds out by itself.
            _ => drop(c.leave().await),
        }
    }
    is_over.store(true, Ordering::Relaxed);
    let held = registering.await.unwrap();
    until("b knows all", || b.names().count() == held.len()).await;
}

#[tokio::test(start_paused = true)]
async fn who_stops_waiting_for_a_name_holds_nothing() {
    let [a, b, _c] = cluster().await;
    let names = a.names();
    let mut registering = Box::pin(names.register("x", &()));
    assert!((&mut registering).now_or_never().is_none());
    // The answer has come, and nobody has taken it.
    until("it is registered", || b.names().lookup("x").is_some()).await;
    drop(registering);
    until("it is free again", || b.names().lookup("x").is_none()).await;
    for _ in 0..100 {
        // Each in place of the one before it, which was dropped at that moment.
        drop(names.register("again", &()).await.expect("its own guard is not in its way"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_ends_when_its_name_turns_out_to_be_anothers() {
    let [a, b, _c] = cluster().await;
    for i in 0..1000 {
        let name = format!("p{i}");
        let serve = |node: &Node| {
            let (names, name, here) = (node.names(), name.clone(), node.session().node.to_string());
            let answer = move |(): ()| std::future::ready(here.clone());
            async move { names.process_as(name, &(), Consent::Local, answer).await }
        };
        let (Ok(one), Ok(other)) = tokio::join!(serve(&a), serve(&b)) else {
            continue;
        };
        until("one of them has ended", || one.has_ended() != other.has_ended()).await;
        let left = if one.has_ended() { "b" } else { "a" };
        for node in [&a, &b] {
            until("its view is new", || {
                node.names().whereis(&name).is_some_and(|at| at.as_str() == left)
            })
            .await;
            assert_eq!(node.names().call::<_, String>(&name, ()).await.unwrap(), left);
        }
        return;
    }
    panic!("one of them always knew of the other");
}

#[tokio::test(start_paused = true)]
async fn who_waits_for_a_lock_has_it_when_its_holder_dies() {
    let [a, b, _c] = cluster().await;
    let held = a.names().lock("billing").await.unwrap();
    let waiting = tokio::spawn({
        let names = b.names();
        async move { names.lock("billing").await }
    });
    let (names, (begun, is_begun)) = (a.names(), oneshot::channel());
    let work = tokio::spawn(async move {
        let work = |_| async move {
            begun.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        names.with_lock("other", work).await
    });
    is_begun.await.unwrap();
    sleep(Duration::from_millis(50)).await;
    assert!(!waiting.is_finished());
    a.close().await;
    assert!(timeout(SOON, held.lost()).await.unwrap().is_none(), "nobody that it could know");
    let lost = timeout(SOON, work).await.unwrap().unwrap();
    assert_eq!(lost, Err(LockError::Lost), "work is dropped with its lock");
    let lock = timeout(SOON, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(lock.get().unwrap().node().as_str(), "b");
}

#[tokio::test(start_paused = true)]
async fn who_leaves_has_no_lock_any_more_when_the_next_one_gets_it() {
    let [a, b, _c] = cluster().await;
    let held = a.names().lock("billing").await.unwrap();
    let waiting = tokio::spawn({
        let names = b.names();
        async move {
            let lock = names.lock("billing").await.unwrap();
            (lock, held.get().is_none())
        }
    });
    sleep(Duration::from_millis(50)).await;
    timeout(SOON, a.leave()).await.unwrap().unwrap();
    let (lock, was_free) = timeout(SOON, waiting).await.unwrap().unwrap();
    assert!(was_free && lock.get().is_some());
}

#[tokio::test(start_paused = true)]
async fn who_left_a_scope_takes_no_names_in_its_next_life_there() {
    let [a, ..] = cluster().await;
    let before = a.names().scope("rooms").await.unwrap();
    before.clone().quit().await.unwrap();
    let now = a.names().scope("rooms").await.unwrap();
    let error = before.register("den", &()).await.unwrap_err();
    assert!(matches!(error, RegisterNameError::Closed(_)), "{error}");
    until("it is free", || now.lookup("den").is_none()).await;
    let held = now.register("den", &()).await.unwrap();
    // Nor does it end that one.
    before.quit().await.unwrap();
    assert!(held.get().is_some());
}

#[tokio::test(start_paused = true)]
async fn who_calls_a_process_whose_node_leaves_the_scope_is_told_at_once() {
    let [a, b, _c] = cluster().await;
    let (there, here) =
        (b.names().scope("rooms").await.unwrap(), a.names().scope("rooms").await.unwrap());
    let echo = there.process("echo", &(), std::future::ready::<u32>).await.unwrap();
    until("a knows it", || here.lookup("echo").is_some()).await;
    let callers = (0..64).map(|_| {
        let here = here.clone();
        tokio::spawn(async move {
            loop {
                let called = Instant::now();
                if here.call_within::<_, u32>(SOON, "echo", 7_u32).await.is_err() {
                    return called.elapsed();
                }
            }
        })
    });
    let callers: Vec<_> = callers.collect();
    sleep(Duration::from_millis(100)).await;
    there.quit().await.unwrap();
    for caller in callers {
        assert!(timeout(SOON * 2, caller).await.unwrap().unwrap() < SOON / 3);
    }
    drop(echo);
}

#[tokio::test(start_paused = true)]
async fn a_message_to_a_run_that_has_ended_does_not_reach_the_next_one() {
    let a = start("a", None).await;
    let ask = |task: Handle<Asked>, what: &'static str| async move {
        task.call::<_, u64>(SOON, what.to_owned()).await
    };
    // It takes messages from its first step on.
    let answers = |task: Handle<Asked>, what: &'static str| async move {
        let answered = async {
            while ask(task.clone(), what).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(SOON, answered).await.expect("it answers");
    };
    let first = a.run::<Asked>("asked", ()).await.unwrap();
    answers(first.clone(), "end").await;
    timeout(SOON, first.output()).await.unwrap().unwrap();
    let second = a.rerun::<Asked>("asked", ()).await.unwrap();
    answers(second, "how many?").await;
    let error = ask(first, "how many?").await.unwrap_err();
    assert!(matches!(error, MailError::NotFound { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_scope_is_known_to_those_that_have_joined_it_and_to_nobody_else() {
    let [a, b, c] = cluster().await;
    let _common = a.names().register("lobby", &"all").await.unwrap();
    let rooms_a = a.names().scope("rooms").await.unwrap();
    let rooms_b = b.names().scope("rooms").await.unwrap();
    let held = rooms_a.register("lobby", &"rooms").await.unwrap();
    timeout(SOON, rooms_a.visible_to(1)).await.unwrap().unwrap();
    let seen = |names: &Names| names.lookup("lobby").map(|it| it.meta::<String>().unwrap());
    assert_eq!(seen(&rooms_b).as_deref(), Some("rooms"));
    until("c knows the other one", || seen(&c.names()).as_deref() == Some("all")).await;
    assert_eq!(c.names().count(), 1);

    let echo = rooms_a.process("echo", &(), std::future::ready::<u32>).await.unwrap();
    until("b knows it", || rooms_b.lookup("echo").is_some()).await;
    assert_eq!(rooms_b.call::<_, u32>("echo", 7u32).await.unwrap(), 7);
    let elsewhere = b.names().call::<_, u32>("echo", 7u32).await;
    assert!(matches!(elsewhere, Err(MailError::NotFound { .. })));

    // Who joins late is told what there is, and asked from then on.
    let rooms_c = c.names().scope("rooms").await.unwrap();
    let taken = rooms_c.register("lobby", &()).await;
    assert!(matches!(taken, Err(RegisterNameError::Taken { .. })), "{taken:?}");
    until("c has caught up", || rooms_c.count() == 2).await;
    drop(echo);
    held.release().await;
    assert!(rooms_a.lookup("lobby").is_none(), "at once");
    until("it is gone in that scope", || rooms_c.count() == 0).await;

    // Who leaves it holds nothing there, and is not asked any more.
    let here = async || rooms_b.nodes().await.unwrap().len();
    assert_eq!(here().await, 3);
    let lost = rooms_c.register("den", &()).await.unwrap();
    until("b knows it", || rooms_b.lookup("den").is_some()).await;
    rooms_c.clone().quit().await.unwrap();
    timeout(SOON, lost.lost()).await.unwrap();
    until("the others know", || rooms_b.lookup("den").is_none()).await;
    assert_eq!(here().await, 2);
    assert!(matches!(rooms_c.register("den", &()).await, Err(RegisterNameError::Closed(_))));
    assert!(c.names().scope("rooms").await.unwrap().register("den", &()).await.is_ok());
    assert_eq!(seen(&b.names()).as_deref(), Some("all"));
}

#[tokio::test(start_paused = true)]
async fn what_a_dead_node_held_in_a_scope_is_free_there_and_the_other_scopes_stay() {
    let [a, b, c] = cluster().await;
    let scopes = async |node: &Node| {
        let names = node.names();
        [names.scope("one").await.unwrap(), names.scope("two").await.unwrap()]
    };
    let ([one_a, two_a], [one_c, _]) = (scopes(&a).await, scopes(&c).await);
    let one_b = b.names().scope("one").await.unwrap();
    let _kept = two_a.register("den", &()).await.unwrap();
    let _lost = one_c.register("den", &()).await.unwrap();
    let _member = one_c.join("room", &()).await.unwrap();
    until("all know it", || one_a.count() == 2 && one_b.count() == 2).await;
    c.close().await;
    until("it is gone", || one_a.count() == 0 && one_b.count() == 0).await;
    assert!(one_a.members("room").is_empty());
    assert_eq!(two_a.count(), 1);
    let _taken = timeout(SOON, one_b.register("den", &())).await.unwrap().unwrap();
    until("a knows who has it now", || one_a.whereis("den").as_ref() == Some(&b.session().node))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_running_task_is_asked_from_every_node_and_keeps_counting_after_a_move() {
    let [a, b, c] = cluster().await;
    let task = a.run::<Asked>("asked/1", ()).await.unwrap();
    let ask = async |node: &Node, message: &str| {
        let task = node.get::<Asked>("asked/1");
        let asked = async {
            loop {
                match task.call::<_, u64>(SOON, message.to_owned()).await {
                    Ok(answer) => return answer,
                    // It has not looked for messages yet, or moves.
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        timeout(SOON, asked).await.expect("an answer")
    };
    for (node, count) in [(&a, 1), (&b, 2), (&c, 3)] {
        assert_eq!(ask(node, "how many?").await, count);
    }
    let refused = task.call::<_, u64>(SOON, 7u32).await.unwrap_err();
    assert!(matches!(refused, MailError::Refused { .. }), "{refused}");
    let nobody = a.get::<Asked>("asked/2").call::<_, u64>(SOON, String::new()).await.unwrap_err();
    assert!(matches!(nobody, MailError::NotFound { .. }), "{nobody}");

    let home = task.entry().unwrap().node;
    let (gone, left) = [a, b, c].into_iter().partition::<Vec<_>, _>(|n| n.session().node == home);
    let report = timeout(SOON, gone[0].drain()).await.unwrap();
    assert!(report.is_clean() && report.moved == 1, "it need not wait for a message: {report:?}");
    assert_eq!(ask(&left[0], "end").await, 4, "its state went with it");
    assert_eq!(timeout(SOON, left[1].get::<Asked>("asked/1").output()).await.unwrap().unwrap(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_number_of_nodes_ends_when_they_are_there() {
    let a = start("a", None).await;
    let waiting = tokio::spawn({
        let a = a.clone();
        async move { a.wait_for(3).await }
    });
    let b = start("b", Some(&a)).await;
    timeout(SOON, b.wait_for(2)).await.unwrap().unwrap();
    assert!(!waiting.is_finished());
    let c = start("c", Some(&b)).await;
    timeout(SOON, waiting).await.unwrap().unwrap().unwrap();
    // A peer that it has just met may not have heard its goodbye, and finds out by itself.
    let _ = c.leave().await;
    until("one has left", || a.peers().iter().filter(|peer| peer.gone.is_none()).count() == 1)
        .await;
    let three = timeout(Duration::from_millis(100), a.wait_for(3)).await;
    assert!(three.is_err(), "one has left");
}

#[tokio::test(start_paused = true)]
async fn every_node_reports_each_change_of_a_name_once() {
    let [a, b, c] = cluster().await;
    let mut streams = [a.names().follow("t"), c.names().follow("t")];
    let mut assert_next = async |expected: Option<&str>| {
        for holders in &mut streams {
            let show = |it: Registered| format!("{}: {}", it.node(), it.meta::<u32>().unwrap());
            assert_eq!(next_holder(holders).await.map(show).as_deref(), expected);
        }
    };
    let held = a.names().register("t1", &1).await.unwrap();
    assert_next(Some("a: 1")).await;
    held.update(&2).await.unwrap();
    assert_next(Some("a: 2")).await;
    held.release().await;
    assert_next(None).await;
    timeout(SOON, a.names().visible_to(2)).await.unwrap().unwrap();
    b.names().register("t1", &3).await.unwrap().forget();
    assert_next(Some("b: 3")).await;
    b.leave().await.unwrap();
    assert_next(None).await;
}

/// Registers names on both nodes at once, without asking, until both hold one.
async fn both_hold(a: &Node, b: &Node, prefix: &str) -> [Registration; 2] {
    for i in 0..1000 {
        let name = format!("{prefix}{i}");
        let (a, b) = (a.names(), b.names());
        let (one, other) = tokio::join!(
            a.register_as(&name, &1, Consent::Local),
            b.register_as(&name, &2, Consent::Local)
        );
        if let (Ok(one), Ok(other)) = (one, other) {
            return [one, other];
        }
    }
    panic!("one of them always knew of the other");
}

#[tokio::test(start_paused = true)]
async fn who_loses_a_name_to_an_earlier_holder_is_told_and_a_follower_gets_the_winner() {
    let [a, b, c] = cluster().await;
    let [one, other] = both_hold(&a, &b, "t").await;
    let (kept, lost, to) = tokio::select! {
        to = one.lost() => (other, one, to),
        to = other.lost() => (one, other, to),
        () = sleep(SOON) => panic!("neither has lost it"),
    };
    let winner = kept.get().unwrap().session().clone();
    assert_eq!(to.unwrap().session(), &winner);
    assert!(lost.get().is_none());
    let mut holders = c.names().follow(kept.name().as_str());
    let is_kept = |it: Registered| it.name() == kept.name() && *it.session() == winner;
    while !next_holder(&mut holders).await.is_some_and(is_kept) {}
}

#[tokio::test(start_paused = true)]
async fn a_resolver_that_panics_leaves_the_name_to_whoever_was_first() {
    let [a, b, _c] = cluster().await;
    for node in [&a, &b] {
        let more = |mine: &Registered, its: &Registered| {
            assert!(!mine.name().as_str().starts_with("bad"), "as it was told");
            mine.meta::<u32>().unwrap() > its.meta().unwrap()
        };
        node.names().resolve_conflicts(more).await.unwrap();
    }
    for _ in 0..5 {
        let [one, other] = both_hold(&a, &b, "more").await;
        timeout(SOON, one.lost()).await.expect("whose metadata is less loses it");
        until("the other one has it", || other.get().is_some()).await;
        let [one, other] = both_hold(&a, &b, "bad").await;
        let name = one.name().clone();
        let first = one.key().min(other.key());
        until("one is left, and it was first", || {
            let left = [&a, &b].map(|node| node.names().lookup(name.as_str()));
            left.iter()
                .flatten()
                .filter(|it| (it.0.registered_at, it.session().clone()) == first)
                .count()
                == 2
        })
        .await;
    }
}
