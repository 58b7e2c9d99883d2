//! What the node's store says of its part in the cluster when it starts: its registers, the roster, what
//! the operator wants, and which policies are in force.

use super::members::ROSTER_KEY;
use super::placement::CLUSTER_SETTINGS_KEY;
use crate::cluster::consensus::Consensus;
use crate::cluster::consensus::state::AcceptorState;
use crate::cluster::gossip::cluster_settings::ClusterSettings;
use crate::cluster::gossip::policies::selector::{ClusterSize, PolicyEffect, PolicySelector};
use crate::cluster::gossip::policies::versioned::{META_NAME, VersionedPolicies};
use crate::cluster::gossip::roster::{MemberStatus, Roster, RosterEntry};
use crate::engine::{Engine, NodeInfo, clock};
use crate::node::StartError;
use crate::policy::PolicySet;
use crate::protocol::peer::PeerRejection;
use crate::types::{SLOT_COUNT, Slot};

/// The name of a node's file of policies where only the set is known.
const POLICY_FILE: &str = "the policies";

/// Name of the reason in `meta` for which peers have refused this node as an old copy.
pub(super) const EVICTED_KEY: &str = "shut_out";

/// What a node's policy file says, or why it cannot be used.
pub(crate) type LoadedPolicyFile<'a> = Result<&'a PolicySet, &'a str>;

/// The registers as stored; those of a founder if it has none yet, which are then stored.
pub(super) fn registers(engine: &Engine) -> Result<Vec<Option<AcceptorState>>, StartError> {
    let stored = engine.stored_acceptor_states();
    if stored.is_empty() && engine.info().is_bootstrap_node {
        let founding = Consensus::bootstrap_states(engine.info().node);
        let encoded: Vec<_> = Slot::all()
            .zip(&founding)
            .filter_map(|(slot, register)| Some((slot, register.as_ref()?.encode())))
            .collect();
        engine.store().put_acceptor_states(&encoded)?;
        return Ok(founding);
    }
    let mut registers = vec![None; usize::from(SLOT_COUNT)];
    for (slot, bytes) in stored {
        let register = AcceptorState::decode(bytes).map_err(|_damaged| StartError::Damaged {
            what: format!("the register of slot {slot}"),
        })?;
        if let Some(place) = registers.get_mut(slot.index()) {
            *place = Some(register);
        }
    }
    note_incomplete(engine, &mut registers)?;
    Ok(registers)
}

/// R5: what may have lost counts, and others hold too, is not complete from now on; that is synced before
/// anything else is done.
fn note_incomplete(
    engine: &Engine,
    registers: &mut [Option<AcceptorState>],
) -> Result<(), StartError> {
    let mut told = Vec::new();
    for slot in engine.incomplete_slots().slots.iter() {
        if let Some(Some(register)) = registers.get_mut(slot.index()) {
            register.mark_data_loss(!engine.incomplete_slots().truncated.contains(slot));
            told.push((slot, register.encode()));
        }
    }
    if !told.is_empty() {
        engine.store().put_acceptor_states(&told)?;
    }
    let stored = engine.clear_incomplete_slots();
    stored.map_err(|error| StartError::Storage(Box::new(error)))
}

/// What the operator wants of the cluster, as stored; of one that is created, what this node is told.
pub(super) fn cluster_settings(
    engine: &Engine,
    replicas: u8,
) -> Result<ClusterSettings, StartError> {
    if let Some(bytes) = engine.store().meta(CLUSTER_SETTINGS_KEY)? {
        return ClusterSettings::from_bytes(&bytes).ok_or_else(|| StartError::Damaged {
            what: "the cluster's settings".to_owned(),
        });
    }
    if !engine.info().is_bootstrap_node {
        return Ok(ClusterSettings::default());
    }
    let settings = ClusterSettings::new(1, replicas);
    let settings = settings.map_err(|_bad| StartError::BadReplicas { replicas })?;
    engine
        .store()
        .put_meta(CLUSTER_SETTINGS_KEY, &settings.to_bytes())?;
    Ok(settings)
}

/// The roster as stored.
pub(super) fn roster(engine: &Engine) -> Result<Roster, StartError> {
    let Some(bytes) = engine.store().meta(ROSTER_KEY)? else {
        return Ok(Roster::default());
    };
    Roster::from_bytes(&bytes).ok_or_else(|| StartError::Damaged {
        what: "the roster".to_owned(),
    })
}

/// Refuses a node that has learned, in an earlier life, that it was removed or is an old copy.
pub(super) fn may_take_part(engine: &Engine, roster: &Roster) -> Result<(), StartError> {
    if let Some(reason) = engine.store().meta(EVICTED_KEY)? {
        let reason = String::from_utf8_lossy(&reason).into_owned();
        return Err(StartError::Evicted { reason });
    }
    let me = engine.info().node;
    let mut entries = roster.entries();
    if entries.any(|it| it.node == me && it.status == MemberStatus::Removed) {
        let reason = PeerRejection::Removed { node: me.0 }.to_string();
        return Err(StartError::Evicted { reason });
    }
    Ok(())
}

/// Which policies are in force, and what is to be done about it first.
pub(super) fn policies(
    engine: &Engine,
    roster: &Roster,
    file: LoadedPolicyFile<'_>,
) -> Result<(PolicySelector, Vec<PolicyEffect>), StartError> {
    let stored = engine.store().meta(META_NAME)?;
    let stored = stored
        .map(|bytes| VersionedPolicies::decode(&bytes))
        .transpose();
    let stored = stored.map_err(|error| StartError::Policies(Box::new(error)))?;
    let peers = peers(roster, engine.info());
    match (file, stored) {
        (Ok(file), stored) => Ok(PolicySelector::start(
            peers,
            stored,
            to_versioned_set(file)?,
        )),
        (Err(why), Some(stored)) => Ok(PolicySelector::start_without_file(
            peers,
            stored,
            why.into(),
        )),
        (Err(_), None) => Err(StartError::NoStoredPolicies),
    }
}

/// Whether the cluster has other nodes. One that has joined and was told of none yet takes it that there
/// are: else it would put its own file in force, and perhaps on all of them.
pub(super) fn peers(roster: &Roster, own: &NodeInfo) -> ClusterSize {
    let is_other = |entry: &RosterEntry| entry.node != own.node;
    let was_told = own.is_bootstrap_node || roster.entries().any(is_other);
    let mut entries = roster.entries();
    if was_told && !entries.any(|entry| is_other(entry) && entry.is_member()) {
        ClusterSize::SingleNode
    } else {
        ClusterSize::MultiNode
    }
}

/// A set as a file that was read now.
pub(crate) fn to_versioned_set(file: &PolicySet) -> Result<VersionedPolicies, StartError> {
    let text = crate::config::render_policies(file);
    let set = VersionedPolicies::parse(clock::wall_now_ms() / 1000, POLICY_FILE, &text);
    set.map_err(|error| StartError::Policies(Box::new(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::gossip::identity::Address;
    use crate::engine::NodeRole;
    use crate::engine::test_util::{lose_power, open};
    use crate::types::{BootCounter, NodeId, Replicas};

    /// What node 1 takes its cluster for when it knows of these others.
    fn seen(founder: bool, others: &[MemberStatus]) -> ClusterSize {
        let own = NodeInfo {
            node: NodeId(1),
            cluster: 1,
            key_secret: [0; 16],
            is_bootstrap_node: founder,
            boot_counter: 1,
            started: clock::mono_now(),
            data_dir: String::new(),
            max_in_flight: 0,
            persistent: true,
        };
        let mut roster = Roster::default();
        for (id, standing) in (1..).zip([&[MemberStatus::Active][..], others].concat()) {
            let entry = RosterEntry {
                node: NodeId(id),
                boot: BootCounter(1),
                revision: 0,
                status: standing,
                weight: 1,
                policy_hash: 0,
                addresses: vec![Address::new("127.0.0.1:1").unwrap()],
                certificate: String::new(),
                zone: String::new(),
            };
            roster.merge(entry).unwrap();
        }
        peers(&roster, &own)
    }

    #[test]
    fn only_who_knows_that_nobody_is_there_follows_its_own_file() {
        assert_eq!(seen(true, &[]), ClusterSize::SingleNode);
        assert_eq!(
            seen(false, &[]),
            ClusterSize::MultiNode,
            "it has just joined"
        );
        for founder in [true, false] {
            assert_eq!(
                seen(founder, &[MemberStatus::Left]),
                ClusterSize::SingleNode
            );
            for there in [
                MemberStatus::Active,
                MemberStatus::Draining,
                MemberStatus::Stopping,
            ] {
                assert_eq!(seen(founder, &[there]), ClusterSize::MultiNode, "{there:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_replica_that_may_lack_counts_says_so_from_its_start_on() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), NodeRole::Bootstrap);
        let (me, slot) = (engine.info().node, Slot::new(9).unwrap());
        let mut register = AcceptorState::bootstrap(me);
        register.chosen.as_mut().unwrap().replicas = Replicas::from_nodes(&[me, NodeId(2)]);
        let whole = [(slot, register.encode())];
        engine.store().put_acceptor_states(&whole).unwrap();
        drop(engine);
        lose_power(dir.path());
        let engine = open(dir.path(), NodeRole::Bootstrap);
        register.mark_data_loss(false);
        let found = registers(&engine).unwrap();
        assert_eq!(found[slot.index()], Some(register));
        let stored = engine.store().acceptor_states().unwrap();
        assert_eq!(stored, [(slot, register.encode())]);
    }
}
