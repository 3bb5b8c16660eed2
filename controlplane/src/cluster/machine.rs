//! The state machine of the Raft group `config`: the configuration, the membership and the
//! placement of cache replicas.

use std::collections::BTreeSet;
use std::io::{self, BufRead};
use std::sync::Arc;

use base::pairing::{Pairing, PairingProposal};
use base::replica_map::{Proposal, ReplicaMap, ReplicaSet};
use documents::configuration::{
    AuditEntry, Change, ConfigState, LoadedConfiguration, Secret, Stale,
};
use net::acme::{AcmeChange, AcmeState};
use raft::peer::Authority;
use raft::{NodeId, SnapshotWriter, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::command_parts::{Assembly, CommandPart, PartialCommand};
use super::features::UNIQUE_EPOCHS;
use super::identity::{Inheritance, InheritedAuthorities};
use super::issuers::{Issuer, Issuers};
use super::light::{MeshCommand, MeshState};
use crate::placement;

/// A Raft command, encoded as JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Command {
    /// Changes the configuration.
    Write(Change),
    /// Imports the configuration that the first node had before the cluster existed.
    Adopt(ConfigState),
    /// Allocates an ID for a new node.
    NewNode,
    /// Like `NewNode`, for a node that never gets keys, a vote or jobs.
    NewProxyNode,
    /// Sets whether a node hands its rate limit buckets over, ahead of its removal.
    Leaving(NodeId, bool),
    /// Marks a node as removed, so that its calls are rejected.
    Removed(NodeId),
    /// Adds an audit entry for an operation that changes no document.
    Record(AuditEntry),
    /// Sets the trusted CAs, as one step of a CA rotation. Rejected unless the step's sequence
    /// number is the next one.
    Trust(Trust),
    /// Like `Trust`, for the first step of a rotation that also replaces the token anchor.
    TrustWithAnchor(Trust, Authority),
    /// Like `Trust`, for the first step of a rotation that also changes the CA of workloads. With
    /// `None`, the new CA of the nodes signs for them.
    TrustWithIssuer(Trust, Option<Issuer>),
    /// Replaces the external CA of workloads with another one under the same roots.
    ReplaceIssuer(Issuer),
    /// Raises the minimum feature level (compatibility version) that cluster members must support.
    RaiseFeatureLevel(u32),
    /// A configuration change that enables cache replication by adding `spec.cluster`, with the
    /// initial primary and its replicas.
    Replicate(Change, ReplicaSet),
    /// A compare-and-swap of the replica map, which places the cache's primaries and replicas on
    /// nodes.
    Place(Proposal),
    /// A compare-and-swap of the pairing with a standby or source cluster.
    Pair(PairingProposal),
    /// A change to the tokens of workers and sidecars, or to the registered service instances.
    Mesh(MeshCommand),
    /// A change of the certificates and challenges of `--acme`.
    Acme(AcmeChange),
    /// Sets the secret that signs session cookies, unless a secret is already set.
    SessionKey(Secret),
    /// Takes over the identity of a lost cluster, unless this one already uses its own.
    Inherit(Inheritance),
    /// A part of a command that is too large for one entry. The last part runs that command.
    Part(CommandPart),
}

/// The result of a [`Command`], encoded as JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Response {
    /// The configuration revision after the command was applied.
    Revision(u64),
    /// The change conflicts with one that was committed first.
    Stale,
    /// The earlier parts of a command are gone. The configuration has this revision.
    Superseded(u64),
    /// The new node's ID.
    Node(NodeId),
    /// The command succeeded and has no result.
    Done,
    /// This release cannot decode the Raft command, which probably comes from a newer one.
    Unknown,
}

/// The replicated state, in the form that snapshots store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Replicated {
    pub(super) configuration: Arc<ConfigState>,
    /// The highest node ID allocated to a joining node so far.
    pub(super) numbers: NodeId,
    pub(super) removed: BTreeSet<NodeId>,
    /// The nodes that hand their rate limit buckets over, ahead of their removal.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) leaving: BTreeSet<NodeId>,
    /// The nodes that have joined with `--proxy-only`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) proxy_only: BTreeSet<NodeId>,
    #[serde(default)]
    pub(super) trust: Trust,
    /// The CAs of a lost cluster that workloads trust in place of this one's first CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) inherited: Option<InheritedAuthorities>,
    /// The user's own CAs, which sign for workloads in place of the CAs of the nodes.
    #[serde(default, skip_serializing_if = "Issuers::is_empty")]
    pub(super) issuers: Issuers,
    /// The lowest feature level (compatibility version) that a cluster member may have.
    #[serde(default)]
    pub(super) feature_level: u32,
    /// The placement of the cache's primaries and replicas, while the cache is replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) replica_map: Option<ReplicaMap>,
    /// Whether the last change of the Keyspace has ended replication.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_cache_split: bool,
    /// The pairing with a standby or source cluster, if there has ever been one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pairing: Option<Pairing>,
    /// The tokens of workers and sidecars, and the registered service instances.
    #[serde(default, skip_serializing_if = "MeshState::is_unused")]
    pub(super) mesh: Arc<MeshState>,
    /// The accounts, certificates and challenges of `--acme`.
    #[serde(default, skip_serializing_if = "AcmeState::is_unused")]
    pub(super) acme: Arc<AcmeState>,
    /// The first parts of a large change, until its last part or another change is committed.
    #[serde(default, skip_serializing_if = "PartialCommand::is_empty")]
    pub(super) partial_command: PartialCommand,
}

impl Replicated {
    fn write(&mut self, change: Change, first_set: Option<ReplicaSet>) -> Response {
        let at_ms = change.at_ms;
        let changes_keyspace = placement::changes_keyspace(&change.documents);
        let was_replicated = self.replica_map.is_some();

        match Arc::make_mut(&mut self.configuration).write(change) {
            Ok(revision) => {
                self.partial_command = PartialCommand::default();
                placement::follow_spec(&mut self.replica_map, &self.configuration, first_set);
                placement::follow_standby_of(&mut self.pairing, &self.configuration, at_ms);
                if changes_keyspace {
                    self.is_cache_split = was_replicated && self.replica_map.is_none();
                }
                Response::Revision(revision)
            }
            Err(Stale) => Response::Stale,
        }
    }

    /// Takes the next step of a CA rotation. The last one ends the trust in all earlier keys.
    fn rotate(&mut self, trust: Trust, anchor: Option<Authority>) -> Response {
        if trust.number != self.trust.number + 1 {
            return Response::Stale;
        }

        if let Some(anchor) = anchor {
            Arc::make_mut(&mut self.mesh).replace_anchor(anchor);
        }
        if trust.authorities.len() == 1 {
            Arc::make_mut(&mut self.mesh).drop_retiring_anchor();
        }
        if let ([old, new], 0) = (&trust.authorities[..], trust.signer) {
            self.issuers.begin_rotation(old, new);
        }

        self.trust = trust;
        Response::Done
    }

    /// Begins a CA rotation, after which `issuer` signs for workloads.
    fn rotate_to_issuer(&mut self, trust: Trust, issuer: Option<Issuer>) -> Response {
        let response = self.rotate(trust, None);

        if response == Response::Done
            && let Some(new) = self.trust.authorities.last()
        {
            self.issuers.bind(new, issuer);
        }
        response
    }

    fn allocate_node(&mut self) -> NodeId {
        self.numbers = self.numbers.max(super::FIRST_NODE) + 1;
        self.numbers
    }

    /// Whether this state includes the command that allocated a node's ID.
    pub(super) fn knows_node(&self, node: NodeId) -> bool {
        node <= self.numbers.max(super::FIRST_NODE)
    }
}

/// The CAs that members trust, and which of them signs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Trust {
    /// The number of CA rotation steps so far. Members report the last step that they have applied.
    pub(super) number: u64,
    /// The index of the signing CA in `authorities`.
    pub(super) signer: usize,
    /// The trusted CA certificates in DER; empty before the first change.
    pub(super) authorities: Vec<Vec<u8>>,
}

/// Applies Raft commands to [`Replicated`] and publishes each new state.
#[derive(Debug)]
pub(super) struct ConfigMachine {
    state: Replicated,
    /// Publishes the replicated state. Subscribers see the newest one and may skip intermediate
    /// ones.
    watched: watch::Sender<Replicated>,
    /// The configuration that this node loaded from its own file at startup. If the first Raft
    /// snapshot holds the same documents, it reuses these instead of parsing them again.
    served: Option<LoadedConfiguration>,
}

/// The first bytes of a JSON-encoded [`Replicated`], which precede its configuration.
const BEGIN: &[u8] = br#"{"configuration":"#;

impl ConfigMachine {
    pub(super) fn new(served: Option<LoadedConfiguration>) -> (Self, watch::Receiver<Replicated>) {
        let (watched, watch) = watch::channel(Replicated::default());
        (Self { state: Replicated::default(), watched, served }, watch)
    }

    /// Decodes a snapshot whose documents equal the already loaded ones, sharing their memory.
    /// Returns `None` for any other snapshot.
    fn read_served(&mut self, snapshot: &[u8]) -> Option<Replicated> {
        let served = self.served.take()?;
        let rest = served.without_content(BEGIN, snapshot)?;
        let mut state: Replicated = serde_json::from_slice(&rest).ok()?;
        Arc::make_mut(&mut state.configuration).share_content(&served.state);
        Some(state)
    }

    /// Whether a snapshot that begins with `head` has the revision of the already loaded documents.
    fn has_served_revision(&self, head: &[u8]) -> bool {
        let Some(served) = &self.served else { return false };
        let revision = format!(r#"{{"revision":{},"#, served.state.revision());

        head.strip_prefix(BEGIN).is_some_and(|rest| rest.starts_with(revision.as_bytes()))
    }

    fn run_encoded(&mut self, command: &[u8]) -> Response {
        serde_json::from_slice(command).map_or(Response::Unknown, |command| self.run(command))
    }

    fn run(&mut self, command: Command) -> Response {
        let state = &mut self.state;
        match command {
            Command::Write(change) => state.write(change, None),
            Command::Replicate(change, first_set) => state.write(change, Some(first_set)),
            Command::Mesh(command) => Arc::make_mut(&mut state.mesh).apply(command),
            Command::Acme(change) => {
                Arc::make_mut(&mut state.acme).apply(change);
                Response::Done
            }
            Command::Place(proposal) => {
                let is_done = state.replica_map.as_mut().is_some_and(|map| map.commit(proposal));
                if is_done { Response::Done } else { Response::Stale }
            }
            Command::Pair(proposal) => {
                let map = state.replica_map.as_ref();
                let is_done = map.is_some_and(|map| proposal.commit(&mut state.pairing, map));
                if is_done { Response::Done } else { Response::Stale }
            }
            // Idempotent, because an interrupted bootstrap is repeated.
            Command::Adopt(configuration) => {
                if state.configuration.revision() == 0 {
                    state.configuration = configuration.into();
                    state.partial_command = PartialCommand::default();
                }
                Response::Revision(state.configuration.revision())
            }
            Command::Part(part) => match state.partial_command.add(part) {
                Assembly::Incomplete => Response::Done,
                Assembly::Complete(json) => self.run_encoded(json.as_bytes()),
                Assembly::Superseded => Response::Superseded(state.configuration.revision()),
            },
            Command::Inherit(inheritance) => state.inherit(inheritance),
            Command::NewNode => Response::Node(state.allocate_node()),
            Command::NewProxyNode => {
                let node = state.allocate_node();
                state.proxy_only.insert(node);
                Response::Node(node)
            }
            Command::Leaving(node, is_leaving) => {
                match is_leaving {
                    true => state.leaving.insert(node),
                    false => state.leaving.remove(&node),
                };
                Response::Done
            }
            Command::Removed(node) => {
                state.leaving.remove(&node);
                state.removed.insert(node);
                state.replica_map.iter_mut().for_each(|map| _ = map.draining.insert(node));
                Response::Done
            }
            Command::Trust(trust) => state.rotate(trust, None),
            Command::TrustWithAnchor(trust, anchor) => state.rotate(trust, Some(anchor)),
            Command::TrustWithIssuer(trust, issuer) => state.rotate_to_issuer(trust, issuer),
            Command::ReplaceIssuer(issuer) => {
                let is_done = state.issuers.replace_intermediate(&issuer);
                if is_done { Response::Done } else { Response::Stale }
            }
            Command::RaiseFeatureLevel(level) => {
                state.feature_level = state.feature_level.max(level);
                Response::Done
            }
            Command::SessionKey(key) => {
                Arc::make_mut(&mut state.configuration).offer_session_key(key);
                Response::Done
            }
            Command::Record(entry) => {
                Arc::make_mut(&mut state.configuration).record(entry);
                Response::Done
            }
        }
    }
}

impl StateMachine for ConfigMachine {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        let response = self.run_encoded(command);
        if let Some(map) = &mut self.state.replica_map {
            map.has_unique_epochs = self.state.feature_level >= UNIQUE_EPOCHS.level;
            // No placement gives keys to a draining node.
            map.draining.extend(&self.state.proxy_only);
        }

        self.watched.send_replace(self.state.clone());
        serde_json::to_vec(&response).unwrap_or_default()
    }

    fn snapshot(&self) -> SnapshotWriter {
        let state = self.state.clone();
        Box::new(move |to| Ok(serde_json::to_writer(to, &state)?))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.state = match self.read_served(snapshot) {
            Some(state) => state,
            None => serde_json::from_slice(snapshot).map_err(|error| error.to_string())?,
        };
        self.watched.send_replace(self.state.clone());
        Ok(())
    }

    fn restore_in_place(&mut self, snapshot: &mut dyn BufRead) -> io::Result<()> {
        // Such a snapshot takes no memory besides its bytes, since it shares the loaded documents.
        if self.has_served_revision(snapshot.fill_buf()?) {
            let mut bytes = Vec::new();
            snapshot.read_to_end(&mut bytes)?;

            let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
            return self.restore(&bytes).map_err(invalid);
        }

        // The node has checked its room for the documents, but not for a copy of the snapshot.
        self.served = None;
        self.state = serde_json::from_reader(snapshot)?;
        self.watched.send_replace(self.state.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atomic_file::stored_file::{PreparedFile, prepare};
    use documents::configuration::DocumentChange;
    use documents::resources::Key;

    fn change(base: u64, name: &str) -> Change {
        let key =
            |kind: &str| Key { kind: kind.into(), namespace: "default".into(), name: name.into() };
        let text = format!(r#"{{"kind":"x","a":",\"audit\":{name}"}}"#);
        let documents = ["Service", "ScheduledJob"];
        let documents = documents.map(|kind| DocumentChange::to(key(kind), text.clone().into()));
        let what = r#"["audit":"#.to_owned();
        let (by, from, documents) = (String::new(), String::new(), documents.into());
        Change { base, id: 0, at_ms: 0, by, from, what, documents }
    }

    /// A snapshot restores the same state, whatever configuration the node had loaded.
    #[test]
    fn a_snapshot_shares_loaded_documents_only_if_they_match() {
        let mut configuration = ConfigState::default();
        configuration.write(change(0, "a")).expect("the next");
        let served = configuration.clone();
        let file = std::env::temp_dir().join(format!("corelane-served-{}", net::runtime::random()));
        let stored = prepare(&file, "configuration", &served).and_then(PreparedFile::commit);
        stored.expect("written");
        configuration.record(AuditEntry { what: "later".into(), ..AuditEntry::default() });
        let mut other = configuration.clone();
        other.write(change(1, "b")).expect("the next");
        for (configuration, is_known) in [(configuration, true), (other, false)] {
            let written =
                Replicated { configuration: configuration.into(), ..Replicated::default() };
            let snapshot = serde_json::to_vec(&written).expect("JSON");
            let before =
                || LoadedConfiguration { state: served.clone().into(), file: file.clone() };
            let mut machine = ConfigMachine::new(Some(before())).0;
            assert_eq!(machine.read_served(&snapshot).is_some(), is_known);
            machine.served = Some(before());
            machine.restore(&snapshot).expect("its own");
            assert_eq!(machine.state.configuration, written.configuration);

            let (mut machine, published) = ConfigMachine::new(Some(before()));
            assert_eq!(machine.has_served_revision(&snapshot), is_known);
            machine.restore_in_place(&mut &snapshot[..]).expect("its own");
            assert_eq!(published.borrow().configuration, written.configuration);
        }
        std::fs::remove_file(file).expect("removed");
    }

    #[test]
    fn a_restore_in_place_decodes_while_it_reads() {
        let snapshot = [BEGIN, b"damaged", &[b' '; 1_000]].concat();
        let mut unread = &snapshot[..];

        assert!(ConfigMachine::new(None).0.restore_in_place(&mut unread).is_err());
        assert!(unread.len() >= 1_000, "the whole snapshot was buffered");
    }
}
