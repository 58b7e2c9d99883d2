//! An operator removes a node: it is done, or the operator is told why not.

use std::time::Duration;

use super::bed::{Bed, FORGER, gossip_of};
use crate::client::{Error, NodeCommand};
use crate::cluster::consensus::message::ConsensusMessage;
use crate::cluster::gossip::roster::{MemberStatus, RosterEntry};
use crate::cluster::peer::frame::{consensus_frames, roster_frames};
use crate::cluster::peer::tests::{free_address, name};
use crate::engine::clock;
use crate::protocol::error::WireError;
use crate::types::{BootCounter, Epoch, NodeId, Replicas, SlotConfig, SlotRecord};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_removed_once_it_is_down_and_silent_though_its_connection_lasts() {
    let mut bed = Bed::start().await;
    let remove = |node| NodeCommand::Remove { node };
    let itself = bed.admin.node_command(remove(bed.owner.0)).await;
    assert!(is_refused(&itself), "{itself:?}");
    let entry = bed.entry();
    bed.send(roster_frames([&entry])).await;
    bed.lives_for_a_moment().await;
    let early = bed.admin.node_command(remove(FORGER.0)).await;
    assert!(is_refused(&early), "{early:?}");
    bed.is("down").await;
    assert!(bed.forger.tell(|net| net.connected().count()).await > 0);
    // It does not gossip, and yet it lives.
    bed.asks().await;
    let early = bed.admin.node_command(remove(FORGER.0)).await;
    assert!(is_refused(&early), "{early:?}");
    bed.remove_silent().await.unwrap();
    bed.is("removed").await;
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_slots_wait_until_all_nodes_that_are_left_are_seen() {
    let mut bed = Bed::start().await;
    let remove = |node: NodeId| NodeCommand::Remove { node: node.0 };
    let entry = bed.entry();
    let unseen = RosterEntry {
        node: NodeId(67),
        addresses: vec![free_address()],
        ..entry.clone()
    };
    bed.send(roster_frames([&entry, &unseen])).await;
    bed.lives_for_a_moment().await;
    bed.is("down").await;
    let chosen = bed.chosen().await;
    let taken = SlotConfig {
        version: chosen.version + 1,
        epoch: Epoch {
            counter: chosen.epoch.counter + 1,
            node: FORGER,
        },
        owner: FORGER,
        replicas: Replicas::single(FORGER),
    };
    let records = vec![SlotRecord {
        slot: bed.slot().await,
        chosen: taken,
    }];
    bed.send(consensus_frames(&ConsensusMessage::Chosen { records }))
        .await;
    while bed.chosen().await != taken {
        tokio::task::yield_now().await;
    }
    for _ in 0..2 {
        let early = bed.remove_silent().await;
        assert!(is_refused(&early), "{early:?}");
        // Nothing before it may say that nothing was done.
        let said = early.unwrap_err().to_string();
        let removed = format!("node {FORGER} is out of the cluster, but its slots wait");
        assert!(said.starts_with(&removed), "{said}");
        bed.is("removed").await;
        assert_eq!(bed.chosen().await, taken, "another may have it by now");
    }
    // With this one all are gone, and both words count.
    bed.admin.node_command(remove(unseen.node)).await.unwrap();
    assert_eq!(bed.chosen().await.owner, bed.owner);
    assert!(bed.quarantined().await > 0);
    while bed.quarantined().await > 0 {
        let end = NodeCommand::EndQuarantines(0);
        bed.admin.node_command(end).await.unwrap();
    }
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_is_removed_before_the_others_can_have_told_what_they_know() {
    let bed = Bed::start().await;
    // The peer was met a moment ago.
    let remove = NodeCommand::Remove { node: 67 };
    let early = bed.admin.node_command(remove).await;
    assert!(is_refused(&early), "{early:?}");
    while let Err(refused) = bed.admin.node_command(remove).await {
        let reason = refused.to_string();
        assert!(reason.contains("again in a few seconds"), "{reason}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bed.end().await;
}

fn is_refused(answer: &Result<(), Error>) -> bool {
    matches!(
        answer,
        Err(Error::Refused(WireError::CommandRefused { .. }))
    )
}

impl Bed {
    /// How many slots and keys are in quarantine.
    async fn quarantined(&self) -> u64 {
        self.admin.status().await.unwrap().quarantined_keys
    }

    /// What the peer says of itself.
    fn entry(&self) -> RosterEntry {
        RosterEntry {
            node: FORGER,
            boot: BootCounter(1),
            revision: 1,
            status: MemberStatus::Active,
            weight: 1,
            policy_hash: 0,
            addresses: vec![self.forger_at.clone()],
            certificate: name(FORGER.0),
            zone: String::new(),
        }
    }

    /// The peer says that it lives, and nothing more from then on.
    async fn lives_for_a_moment(&mut self) {
        let (owner, packet) = (self.owner, gossip_of(FORGER, self.owner));
        let sent = self
            .forger
            .tell(move |net| net.send_datagram(owner, packet));
        assert!(sent.await);
        self.is("alive").await;
    }

    /// The peer asks something and is answered: the node has heard it.
    async fn asks(&mut self) {
        let question = ConsensusMessage::PreVote { owner: self.owner };
        self.send(consensus_frames(&question)).await;
        while !matches!(
            self.said.recv().await.unwrap(),
            ConsensusMessage::PreVoteReply { .. }
        ) {}
    }

    /// Removes the peer, as soon as it has said nothing for long enough.
    async fn remove_silent(&self) -> Result<(), Error> {
        let speaks = |refused: &Error| refused.to_string().contains("is connected");
        loop {
            let remove = NodeCommand::Remove { node: FORGER.0 };
            let answer = self.admin.node_command(remove).await;
            if !answer.as_ref().is_err_and(speaks) {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until the node says that the peer is in this state.
    async fn is(&self, state: &str) {
        let given_up = clock::mono_now().plus(Duration::from_secs(60));
        loop {
            let nodes = self.admin.ring().await.unwrap().nodes;
            let peer = nodes.iter().find(|it| it.node == FORGER.0);
            if peer.is_some_and(|it| it.state.as_str() == state) {
                return;
            }
            assert!(clock::mono_now() < given_up, "never {state}: {nodes:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
