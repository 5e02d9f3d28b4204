//! Peers of a release before 0.5.0.

use std::any::Any;

use super::*;
use crate::Key;
use crate::checkpoint::testing::session;
use crate::net::Network;
use crate::node::control::Control;
use crate::rules::interface::Event;
use crate::rules::record::NodeRecord;

#[tokio::test(start_paused = true)]
async fn a_start_beside_an_outdated_seed_fails_and_names_the_release_to_go_through() {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut listener = MemoryNetwork.listen(any_port).await.unwrap();
    let silent = MemoryNetwork.listen(any_port).await.unwrap();
    let (old, key) = (listener.local_addr().unwrap(), Key::new([1; 32]));
    let seeds = vec![silent.local_addr().unwrap(), ([127, 9, 9, 9], 1).into(), old];
    let node = Node::builder("blue").node_id("new").revision("r1").key(key.clone());
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        crate::link::outdated::answer(stream, "blue", &key).await;
    });
    let error = simulated(node.seeds(Seeds::Addresses(seeds))).start().await.unwrap_err();
    let StartError::OutdatedPeer { node, address } = &error else { panic!("{error}") };
    assert_eq!((node.as_str(), *address), ("a", old));
    assert!(error.to_string().ends_with("upgrade all nodes to 0.5.0 first"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_running_node_reports_an_outdated_peer_until_it_is_gone() {
    let a = start("a", None).await;
    let _b = start("b", Some(&a)).await;
    let record =
        NodeRecord { orders_holders: false, ..NodeRecord::new(([127, 9, 9, 9], 1).into()) };
    let fed = a.local().read(|control| {
        let control = (control as &mut dyn Any).downcast_mut::<Control>().unwrap();
        control.feed(Event::PeerRecord { of: session("old"), record });
        control.feed(Event::Suspicion { of: session("old"), suspected: true });
    });
    fed.await.unwrap();
    let advice = async || {
        let mut troubles = a.overview().await.unwrap().troubles.into_iter();
        troubles.find(|it| it.why.reason == "outdated_peer").and_then(|it| it.why.advice)
    };
    assert_eq!(advice().await.as_deref(), Some("upgrade old to 0.5.0, or stop it"));
    assert!(a.is_ready());
    sleep(timing().silence_floor * 2).await;
    assert_eq!(advice().await, None);
}
