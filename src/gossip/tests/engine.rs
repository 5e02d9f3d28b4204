//! The engine by itself, in virtual time: its failure detector and its messages.

use chitchat::transport::{ChannelTransport, Transport};
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable, Serializable,
    spawn_chitchat,
};

use super::super::digest::Screen;
use super::super::digest::tests::syn_in;
use super::super::fragments::MAX_MESSAGE;
use super::super::runner::failure_detector;
use super::super::view::engine_id;
use super::*;

/// Nothing is sent there: the engine's own transport is a map of channels.
fn address(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], number).into()
}

fn id(number: u16) -> ChitchatId {
    let session = SessionId::new(NodeId::new("n").unwrap(), Uuid::from_u128(number.into()));
    engine_id(&session, 1, address(number))
}

async fn engine(number: u16, timing: &Timing, network: &ChannelTransport) -> ChitchatHandle {
    let config = ChitchatConfig {
        chitchat_id: id(number),
        cluster_id: "test".into(),
        gossip_interval: timing.gossip_interval,
        listen_addr: address(number),
        seed_nodes: vec![address(1).to_string()],
        failure_detector_config: failure_detector(timing),
        marked_for_deletion_grace_period: timing.dead_node_grace,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    spawn_chitchat(config, vec![("node".into(), "record".repeat(20))], network).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn nodes_that_gossip_rarely_do_not_suspect_each_other_for_ever() {
    for seconds in [16, 30, 120] {
        let interval = Duration::from_secs(seconds);
        let mut timing = Timing::default();
        timing.gossip_interval = interval;
        timing.alone_after = interval * 10;
        timing.dead_node_grace = interval * 100;
        let network = ChannelTransport::with_mtu(MAX_MESSAGE);
        let first = engine(1, &timing, &network).await;
        tokio::time::sleep(interval / 2).await;
        let _second = engine(2, &timing, &network).await;
        tokio::time::sleep(interval * 20).await;
        let live = first.with_chitchat(|engine| engine.live_nodes().count()).await;
        assert_eq!(live, 2, "every {seconds} s");
    }
}

/// An ACK whose block is not compressed, so that damage reaches the decoder of what is in it.
fn plain_ack() -> Vec<u8> {
    let mut block = vec![0];
    id(2).serialize(&mut block);
    block.extend([0; 16]);
    block.push(1);
    "node".serialize(&mut block);
    "record".serialize(&mut block);
    1u64.serialize(&mut block);
    block.push(0);
    let mut ack = syn_in("", &[])[..3].to_vec();
    ack.extend([2, 2]);
    (block.len() as u16).serialize(&mut ack);
    [ack, block, vec![0]].concat()
}

/// The first release has the same version of the engine.
#[tokio::test(start_paused = true)]
async fn gossip_messages_of_the_first_release_are_read() {
    let network = ChannelTransport::with_mtu(MAX_MESSAGE);
    let _engine = engine(1, &Timing::default(), &network).await;
    let mut socket = network.open(address(2)).await.unwrap();
    let syn = syn_in("test", &[(id(2), 1, 1)]);
    socket.send(address(1), ChitchatMessage::deserialize(&mut &syn[..]).unwrap()).await.unwrap();
    let (_, answer) = socket.recv().await.unwrap();
    assert!(matches!(answer, ChitchatMessage::SynAck { .. }), "{answer:?}");
    let today = [("syn", syn), ("syn_ack", answer.serialize_to_vec()), ("ack", plain_ack())];
    let today = || today.map(|(name, bytes)| (name.to_owned(), bytes)).into();
    let messages = crate::released::recorded("gossip_messages", today);

    let from = session(2);
    let is_read = |bytes: &[u8]| {
        let mut screen = Screen::new(48 << 10, Duration::from_secs(2), 1, Time::ZERO);
        let mut message = bytes.to_vec();
        screen.check(&mut message, &from, Time::ZERO).is_ok()
            && ChitchatMessage::deserialize(&mut &message[..]).is_ok()
    };
    for (name, message) in &messages {
        assert!(is_read(message), "{name}");
    }
    // The engine unpacks each block into a buffer of 64 KiB, and copies it from there.
    let messages = crate::fuzz::items("gossip_messages");
    crate::fuzz::all_survive_within(256 << 10, "gossip_messages", &messages, |damaged| {
        is_read(damaged);
    });
}
