//! A peer that holds the key and errs.

use tokio::sync::mpsc;

use super::*;
use crate::key::Key;
use crate::link::{Class, LinkConfig, LinkEvent, LinkLimits, Links};
use crate::messaging::Routers;
use crate::node::wire::{self, Wire};
use crate::rules::ids::{NodeId, SessionId};
use crate::rules::message::Message;

async fn event(events: &mut mpsc::Receiver<LinkEvent>) -> LinkEvent {
    loop {
        match timeout(SOON, events.recv()).await.unwrap().unwrap() {
            // What the node has to say.
            LinkEvent::Frame { .. } => {}
            event => return event,
        }
    }
}

/// A session that is no node, with its link to a node.
pub(super) async fn link_to(node: &Node) -> (SessionId, Links, mpsc::Receiver<LinkEvent>) {
    let loopback = ([127, 0, 0, 1], 0).into();
    let errs = SessionId::new(NodeId::new("errs").unwrap(), Uuid::now_v7());
    let (sender, mut events) = mpsc::channel(64);
    let config = LinkConfig {
        cluster: cluster_name(),
        keyring: Key::derived("loopback").into(),
        session: errs.clone(),
        listen: loopback,
        advertise: loopback,
        limits: LinkLimits::default(),
        advertised_within: Vec::new(),
        clock: Arc::new(TokioClock),
        network: Arc::new(MemoryNetwork),
        mail: Arc::new(Routers::default()),
    };
    let links = Links::start(config, sender).await.unwrap();
    links.keep_linked(node.session(), node.address());
    assert!(matches!(event(&mut events).await, LinkEvent::Up { .. }));
    (errs, links, events)
}

#[tokio::test(start_paused = true)]
async fn who_sends_what_no_build_sends_loses_its_link_and_who_sends_what_a_later_one_may_does_not()
{
    let node = start("a", None).await;
    let (errs, links, mut events) = link_to(&node).await;
    links.send(node.session(), Class::Control, b"of a later build"[..].into()).unwrap();
    if let Ok(event) = timeout(Duration::from_millis(300), event(&mut events)).await {
        panic!("{event:?}");
    }
    let many = Message::Forgotten { sessions: vec![errs; 257] };
    let many = wire::encode(&Wire::Core(Box::new(many))).unwrap();
    links.send(node.session(), Class::Control, many).unwrap();
    assert!(matches!(event(&mut events).await, LinkEvent::Down { refused: false, .. }));
    // It may do better next time.
    assert!(matches!(event(&mut events).await, LinkEvent::Up { .. }));
    links.shutdown().await;
    node.close().await;
}
