//! A relay decodes what it passes on, so an older node cannot relay the messages of a later release.

use std::time::Duration;

use super::world::{Disk, Release, Setup, World};
use crate::message::Message;

const S: Duration = Duration::from_secs(1);

fn is_later(message: &Message) -> bool {
    match message {
        Message::Relay { message, .. } => is_later(message),
        Message::Restart { .. }
        | Message::Retired { .. }
        | Message::ArchiveOffer
        | Message::ArchivePull { .. }
        | Message::ArchivePage { .. } => true,
        _ => false,
    }
}

#[test]
fn later_messages_take_only_a_relay_that_reads_them() {
    for (release, reads) in [(Release::V0_1, false), (Release::Current, true)] {
        let (mut world, nodes) = World::cluster_of(1, 1, &Setup { release, ..Setup::default() });
        let (relay, joining) = (&nodes[0], Setup::default());
        world.record_messages = true;
        let a = world.boot("a", joining.clone(), Disk::default());
        let b = world.boot("b", joining, Disk::default());
        world.partition_pair(&a, &b);
        world.run_for(S * 20);
        assert_eq!(world.nodes[&a].machine.relay_to(&b), Some(relay));

        let is_relayed = |it: &Message| matches!(it, Message::Relay { .. }) && is_later(it);
        let was_asked = world.sent.iter().any(|(_, _, to, it)| to == relay && is_relayed(it));
        assert_eq!(was_asked, reads);
        let has_status = |w: &World| w.nodes[&b].machine.env.restart.peer_statuses.contains_key(&a);
        assert_eq!(has_status(&world), reads);

        world.heal();
        world.run_until(S * 20, "the status arrives", has_status);
    }
}
