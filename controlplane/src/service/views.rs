//! The admin API's views of the configuration, its history and the nodes.

use std::collections::HashMap;
use std::sync::Arc;

use documents::configuration::{ConfigState, DocumentChange};
use documents::resources::listed::{mask_change, mask_document};
use documents::resources::{JOB, Key, Stored};
use serde_json::{Value, json};

use super::ControlPlane;
use crate::api::{
    Action, AuditLog, Changes, DocumentEvent, DocumentList, History, HistoryEntry, Item,
    NodeStatus, Outcome, Status,
};
use crate::cluster::Cluster;
use crate::response::{Growth, NoRoom, ResponseBuffer};

/// A [`Key`] with its strings and its place in a list.
pub(super) const BYTES_PER_KEY: usize = 256;

/// A [`DocumentList`] whose items are built one at a time, since each takes many times its text.
pub(crate) struct DocumentListing {
    /// The list without its items.
    pub(crate) empty: DocumentList,
    /// The items, ordered by key.
    pub(crate) items: Box<dyn Iterator<Item = Result<Item, NoRoom>>>,
}

impl ControlPlane {
    /// The documents whose key matches `wanted`, from this node's newest known revision.
    pub(crate) fn documents(
        &self,
        wanted: impl Fn(&Key) -> bool,
    ) -> Result<DocumentListing, NoRoom> {
        if self.read_only().is_some() {
            return self.documents_of_files(wanted);
        }

        let state = self.known();
        let (nodes, stale) = self.nodes();
        let times: HashMap<u64, u64> =
            state.history().map(|revision| (revision.number, revision.at_ms)).collect();

        let mut growth = Growth::default();
        let mut keys = Vec::new();
        for key in state.documents().keys().filter(|key| wanted(key)) {
            growth.add(BYTES_PER_KEY)?;
            keys.push(key);
        }
        keys.sort_unstable(); // jobs may be in another order

        let empty = DocumentList { revision: state.revision(), stale, items: Vec::new() };
        let item = move |key: Arc<Key>| {
            let stored = state.documents().get(&key)?;
            let serving = nodes.iter().filter(|node| node.serves >= stored.changed).count();

            Some(growth.add_tree(&stored.text).map(|()| Item {
                key: Key::clone(&key),
                changed_at_ms: times.get(&stored.changed).copied(),
                revision: stored.changed,
                programmed: (serving, nodes.len()),
                document: document_with_status(&stored, &nodes, serving),
            }))
        };
        Ok(DocumentListing { empty, items: Box::new(keys.into_iter().filter_map(item)) })
    }

    /// The documents whose key matches `wanted`, in a configuration from files or flags, which has
    /// no revisions.
    fn documents_of_files(&self, wanted: impl Fn(&Key) -> bool) -> Result<DocumentListing, NoRoom> {
        let loaded = self.data_path.documents();

        let mut growth = Growth::default();
        let mut found = Vec::new();
        for listed in loaded.iter() {
            if let Some(key) = key_of(&listed.document()).filter(&wanted) {
                growth.add(BYTES_PER_KEY)?;
                found.push((key, listed));
            }
        }
        found.sort_by(|one, other| one.0.cmp(&other.0));

        let items = found.into_iter().map(move |(key, listed)| {
            let document = listed.document();

            growth.add_tree(&document.to_string())?;
            Ok(Item { key, changed_at_ms: None, revision: 0, programmed: (1, 1), document })
        });
        let empty = DocumentList { revision: 0, stale: None, items: Vec::new() };
        Ok(DocumentListing { empty, items: Box::new(items) })
    }

    /// The [`AuditLog`] in JSON.
    pub(crate) fn audit(&self) -> Result<Vec<u8>, NoRoom> {
        // Entries that change no document create no revision, so only the Raft state has them.
        let state = self.cluster.get().map_or_else(|| self.known(), Cluster::newest);

        let mut buffer = ResponseBuffer::default();
        buffer.begin_list(&AuditLog { entries: Vec::new() })?;
        for entry in state.audit().rev() {
            buffer.element(entry)?;
        }
        buffer.end_list(&[])?;

        Ok(buffer.finish_line())
    }

    /// The [`Changes`] after revision `after` in JSON. `None` if the history no longer has that revision.
    pub(crate) fn changes(&self, after: u64) -> Result<Option<Vec<u8>>, NoRoom> {
        let state = self.known();
        if state.history().next().is_some_and(|oldest| after < oldest.number - 1) {
            return Ok(None);
        }

        let mut growth = Growth::default();
        growth.add(unpacked_bytes(&state, after))?;
        let Some(changes) = state.changes_after(after) else { return Ok(None) };

        let mut buffer = ResponseBuffer::default();
        buffer.begin_list(&Changes { revision: state.revision(), changes: Vec::new() })?;
        for change in changes {
            let text = change.document.map(|stored| stored.text);
            growth.add_tree(text.as_deref().unwrap_or_default())?;

            let document = text.as_deref().map(value);
            buffer.element(&DocumentEvent {
                revision: change.revision,
                key: change.key,
                document,
            })?;
        }
        buffer.end_list(&[])?;

        Ok(Some(buffer.finish_line()))
    }

    /// The [`History`] in JSON.
    pub(crate) fn history(&self) -> Result<Vec<u8>, NoRoom> {
        let state = self.known();
        let mut buffer = ResponseBuffer::default();
        buffer.begin_list(&History { revisions: Vec::new() })?;

        for revision in state.history().rev() {
            buffer.begin_list(&HistoryEntry {
                revision: revision.number,
                at_ms: revision.at_ms,
                by: revision.by.clone(),
                what: revision.what.clone(),
                changes: Vec::new(),
            })?;
            for change in revision.changes.iter() {
                let action = action(change.before.is_some(), change.present);
                buffer.element(&Outcome { key: change.key, action, before: None, after: None })?;
            }
            buffer.end_list(&[])?;
        }

        buffer.end_list(&[])?;
        Ok(buffer.finish_line())
    }

    pub(crate) fn status(&self) -> Status {
        let (mut nodes, stale) = self.nodes();
        if let Some(cluster) = self.cluster.get() {
            cluster.add_cache_status(&mut nodes);
        }

        let own_name = self.cluster.get().map(|cluster| cluster.own_name());
        let own = nodes.iter().find(|node| Some(&node.name) == own_name.as_ref());
        let proxy_only = own.is_some_and(|node| node.proxy_only);

        Status {
            proxy_only,
            version: env!("CARGO_PKG_VERSION").into(),
            token_file: self.home.token_file(),
            read_only: self.read_only().map(str::to_owned),
            revision: self.known().revision(),
            stale,
            scheduler: self.scheduler_status(),
            placement: self.peer.data_plane.as_ref().and_then(|it| it.stats().shard_placement()),
            redis_port: self.peer.data_plane.as_ref().and_then(|it| it.redis_port()),
            nodes,
            problems: None,
            host_warnings: Default::default(),
            budgets: Default::default(),
            stalls: Default::default(),
        }
    }

    /// The status of all nodes, and the reason why it may be stale.
    pub(super) fn nodes(&self) -> (Vec<NodeStatus>, Option<String>) {
        if let Some(cluster) = self.cluster.get() {
            return cluster.nodes();
        }
        let served = self.served.borrow();
        let is_starting = self.is_starting();
        let reason = "this node is starting, and has not reached its cluster yet";
        let this = NodeStatus {
            name: "this node".into(),
            role: if is_starting { "starting" } else { "alone" }.into(),
            silent: is_starting.then(|| "not in its cluster yet".into()),
            serves: served.serves,
            refused: served.refused.clone(),
            faults: self.data_path.faults(),
            failures: self.tasks.failures(),
            ..NodeStatus::default()
        };
        (vec![this], is_starting.then(|| reason.into()))
    }
}

fn key_of(document: &Value) -> Option<Key> {
    let text = |field: &Value| field.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let metadata = &document["metadata"];

    Some(Key {
        kind: text(&document["kind"])?,
        namespace: text(&metadata["namespace"]).unwrap_or_else(|| "default".into()),
        name: text(&metadata["name"])?,
    })
}

/// Estimates the memory of [`ConfigState::changes_after`], which unpacks former documents and jobs.
fn unpacked_bytes(state: &ConfigState, after: u64) -> usize {
    let len = |stored: Option<Stored>| stored.map_or(0, |stored| stored.text.len());
    let later = state.history().filter(|revision| revision.number > after);

    later
        .flat_map(|revision| revision.changes.iter())
        .map(|change| {
            let job = state.documents().get(&change.key).filter(|_| change.key.kind == JOB);
            3 * BYTES_PER_KEY + len(change.before) + len(job)
        })
        .sum()
}

/// The effect of each change. Only a dry run, with `is_whole`, can lack room.
pub(super) fn outcomes(
    state: &ConfigState,
    changes: &[DocumentChange],
    is_whole: bool,
) -> Result<Vec<Outcome>, NoRoom> {
    let mut growth = Growth::default();
    let mut outcomes = Vec::with_capacity(changes.len());

    for change in changes {
        if is_whole {
            let before = state.documents().get(&change.key).map(|stored| stored.text);
            before.iter().chain(&change.text).try_for_each(|text| growth.add_tree(text))?;
        }
        outcomes.push(outcome(state, change, is_whole));
    }
    Ok(outcomes)
}

/// The effect of a change on one document. With `is_whole` it includes both versions, for a dry
/// run.
fn outcome(state: &ConfigState, change: &DocumentChange, is_whole: bool) -> Outcome {
    let stored = state.documents().get(&change.key);
    let action = action(stored.is_some(), change.text.is_some());
    let texts = [stored.map(|stored| stored.text), change.text.clone()];
    let [mut before, mut after] = texts.map(|text| {
        let json = text.filter(|_| is_whole).and_then(|text| serde_json::from_str(&text).ok());
        json.unwrap_or_default()
    });
    mask_change(&mut before, &mut after);
    let [before, after] = [before, after].map(|json| Some(json).filter(|json| !json.is_null()));
    Outcome { key: change.key.clone(), action, before, after }
}

pub(super) fn action(before: bool, after: bool) -> Action {
    match (before, after) {
        (false, _) => Action::Created,
        (true, true) => Action::Configured,
        (true, false) => Action::Deleted,
    }
}

/// The document without its secrets.
fn value(text: &str) -> Value {
    // Cannot fail: the text was serialized from JSON.
    let mut document = serde_json::from_str(text).unwrap_or_default();
    mask_document(&mut document);
    document
}

/// The document with its `resourceVersion` and Gateway API status conditions.
fn document_with_status(stored: &Stored, nodes: &[NodeStatus], serving: usize) -> Value {
    let mut document = value(&stored.text);
    document["metadata"]["resourceVersion"] = stored.changed.to_string().into();
    let refused = nodes.iter().find_map(|node| {
        let (revision, reason) = node.refused.as_ref().filter(|(it, _)| *it >= stored.changed)?;
        Some(format!("; node {} has refused revision {revision}: {reason}", node.name))
    });
    let mut message = format!("{serving} of {} nodes{}", nodes.len(), refused.unwrap_or_default());
    if document["kind"] == "Gateway" {
        let faults_of = |node: &NodeStatus| {
            node.faults.iter().map(|fault| format!("; node {}: {fault}", node.name)).collect()
        };
        message.extend(nodes.iter().map(faults_of).collect::<Vec<String>>());
    }
    let is = |holds: bool| if holds { "True" } else { "False" };
    document["status"] = json!({"conditions": [
        {"type": "Accepted", "status": "True", "reason": "Accepted", "message": ""},
        {
            "type": "Programmed",
            "status": is(serving == nodes.len()),
            "reason": if serving == nodes.len() { "Programmed" } else { "Pending" },
            "message": message,
        },
    ]});
    let mut linked = nodes.iter().flat_map(|node| &node.linked_clusters);
    if document["kind"] == "RemoteCluster"
        && let Some(cluster) = linked.find(|it| document["metadata"]["name"] == *it.name)
        && let Some(conditions) = document["status"]["conditions"].as_array_mut()
    {
        let (is_up, message) =
            (cluster.error.is_none(), cluster.error.as_deref().unwrap_or_default());
        let reason = if is_up { "Reachable" } else { "Unreachable" };
        conditions.push(
            json!({"type": "Reachable", "status": is(is_up), "reason": reason, "message": message}),
        );
    }
    document
}
