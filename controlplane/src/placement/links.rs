//! Fits the RemoteClusters of a backup or an earlier revision to the running cluster.

use documents::configuration::plan::Plan;
use documents::configuration::{ConfigState, DocumentChange};
use documents::light_member::{Right, TokenParts};
use documents::resources::Key;
use serde_json::Value;

use super::with_changes;

const REMOTE_CLUSTER: &str = "RemoteCluster";
/// The operation in the history with which a cluster stores a linked cluster's new token.
pub(crate) const TOKEN_REPLACED: &str = "replace the token";

/// The author in the history of the revision that stores the new token of the RemoteCluster `name`.
pub(crate) fn token_author(name: &str) -> String {
    format!("{REMOTE_CLUSTER} {name}")
}

/// Makes a rollback to `revision` keep the tokens of the RemoteClusters whose cluster has replaced its
/// token key since, because their earlier tokens are invalid. Their other fields are rolled back.
pub(crate) fn keep_replaced_tokens(plan: &mut Plan, state: &ConfigState, revision: u64) {
    let is_replaced = |key: &Key| {
        let author = token_author(&key.name);
        let mut later = state.history().filter(|later| later.number > revision);

        key.kind == REMOTE_CLUSTER
            && later.any(|later| later.what == TOKEN_REPLACED && later.by == author)
    };

    plan.changes.retain_mut(|change| {
        let current = state.documents().get(&change.key).filter(|_| is_replaced(&change.key));
        let text = current.as_ref().and_then(|it| with_token_of(change.text.as_deref()?, &it.text));
        let Some(text) = text else { return true };

        if current.is_some_and(|current| *current.text == *text) {
            plan.unchanged.push(change.key.clone());
            return false;
        }
        *change = DocumentChange::to(change.key.clone(), text.into());
        true
    });
}

/// Returns the RemoteCluster `text` with the token of the RemoteCluster `other`.
fn with_token_of(text: &str, other: &str) -> Option<String> {
    // Editing the text keeps its canonical form, whose escapes differ from those of serde_json.
    let member = |text: &str| {
        let document: Value = serde_json::from_str(text).ok()?;
        Some(format!("\"token\":{}", document.pointer("/spec/token")?))
    };
    Some(text.replace(&member(text)?, &member(other)?))
}

/// The trust domain of the RemoteCluster `name` in `state`.
pub(super) fn trust_domain_of(state: &ConfigState, name: &str) -> Option<String> {
    let text = &state.documents().get(&remote_key(name))?.text;
    let document: Value = serde_json::from_str(text).ok()?;
    Some(document["spec"]["trustDomain"].as_str()?.to_owned())
}

/// The names of the RemoteClusters in `state` that share their keys.
pub(crate) fn remotes_sharing_keys(state: &ConfigState) -> Vec<String> {
    let shares_keys = |document: &Value| {
        let token = document["spec"]["token"].as_str().and_then(TokenParts::decode);
        token.is_some_and(|token| token.claims.rights.contains_key(&Right::Keys))
    };

    let remotes = documents_of(state, &[REMOTE_CLUSTER]).into_iter();
    remotes.filter(|(_, document)| shares_keys(document)).map(|(key, _)| key.name).collect()
}

/// The name of the RemoteCluster in `state` that has `trust_domain`.
pub(crate) fn remote_with_domain(state: &ConfigState, trust_domain: &str) -> Option<String> {
    let remotes = documents_of(state, &[REMOTE_CLUSTER]);
    let own = remotes.into_iter().find(|(_, it)| it["spec"]["trustDomain"] == trust_domain);
    own.map(|(key, _)| key.name)
}

/// Returns `state` without the RemoteCluster `name`, and without the references of policies to it.
pub(crate) fn without_remote(state: &ConfigState, name: &str, at_ms: u64) -> Option<ConfigState> {
    let mut changes = vec![DocumentChange::delete(remote_key(name))];

    for (key, old) in documents_of(state, &["TrafficPolicy", "RateLimitPolicy"]) {
        let mut new = old.clone();
        remove_name(&mut new["spec"], name, &["failover"]);
        for limit in
            new["spec"].get_mut("limits").and_then(Value::as_array_mut).into_iter().flatten()
        {
            remove_name(limit, name, &["sharedWith", "giveUpAfter"]);
        }

        if new != old {
            changes.push(DocumentChange::to(key, new.to_string().into()));
        }
    }
    with_changes(state, changes, &format!("skip RemoteCluster {name}"), at_ms)
}

/// Returns `state` with the RemoteCluster `name` of `current`, or `None` if that changes nothing. The
/// token in a backup may have been revoked since.
pub(crate) fn with_remote_of(
    state: &ConfigState,
    current: &ConfigState,
    name: &str,
    at_ms: u64,
) -> Option<ConfigState> {
    let key = remote_key(name);
    let text = current.documents().get(&key)?.text.clone();
    if state.documents().get(&key).is_some_and(|stored| stored.text == text) {
        return None;
    }
    with_changes(state, vec![DocumentChange::to(key, text)], "keep the pairing", at_ms)
}

fn remote_key(name: &str) -> Key {
    Key { kind: REMOTE_CLUSTER.into(), namespace: "default".into(), name: name.into() }
}

fn documents_of(state: &ConfigState, kinds: &[&str]) -> Vec<(Key, Value)> {
    let documents = state.documents().others().filter(|(key, _)| kinds.contains(&&*key.kind));
    documents
        .filter_map(|(key, it)| Some((Key::clone(key), serde_json::from_str(&it.text).ok()?)))
        .collect()
}

/// Removes `name` from the list in the first of `fields`. If that empties it, all `fields` go.
fn remove_name(object: &mut Value, name: &str, fields: &[&str]) {
    let Some(object) = object.as_object_mut() else { return };
    let Some(names) = object.get_mut(fields[0]).and_then(Value::as_array_mut) else { return };

    let before = names.len();
    names.retain(|listed| listed != name);
    if names.is_empty() && before > 0 {
        object.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use documents::configuration::Change;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rollback_keeps_only_a_token_that_the_linked_cluster_has_replaced() {
        let write = |token: &str| {
            let text = json!({"spec": {"token": token}}).to_string();
            vec![DocumentChange::to(remote_key("west"), text.into())]
        };
        let mut state = with_changes(&ConfigState::default(), write("old"), "apply", 0).unwrap();
        let replacement = Change {
            base: 1,
            id: 1,
            at_ms: 0,
            by: token_author("west"),
            from: String::new(),
            what: TOKEN_REPLACED.into(),
            documents: write("new"),
        };
        state.write(replacement).unwrap();
        let state = with_changes(&state, write("newer"), "apply", 0).unwrap();

        let changes_of_rollback = |revision, changes| {
            let mut plan = Plan { changes, unchanged: Vec::new(), warnings: Vec::new() };
            keep_replaced_tokens(&mut plan, &state, revision);
            plan.changes.len()
        };
        assert_eq!(changes_of_rollback(1, write("old")), 0);
        assert_eq!(changes_of_rollback(2, write("new")), 1);
        assert_eq!(changes_of_rollback(0, vec![DocumentChange::delete(remote_key("west"))]), 1);

        let moved =
            |token: &str| json!({"spec": {"addresses": ["a:1"], "token": token}}).to_string();
        let changes = vec![DocumentChange::to(remote_key("west"), moved("old").into())];
        let mut plan = Plan { changes, unchanged: Vec::new(), warnings: Vec::new() };
        keep_replaced_tokens(&mut plan, &state, 1);
        assert_eq!(plan.changes[0].text.as_deref(), Some(&*moved("newer")));
    }

    #[test]
    fn a_cluster_skips_its_own_document_and_the_references_to_it() {
        let policy = Key { kind: "RateLimitPolicy".into(), ..remote_key("api") };
        let limits = json!({"spec": {"limits": [
            {"sharedWith": ["west"], "giveUpAfter": "5s"},
            {"sharedWith": ["west", "asia"], "giveUpAfter": "5s"},
        ]}});
        let west = json!({"spec": {"trustDomain": "west.example"}});
        let documents = vec![
            DocumentChange::to(policy, limits.to_string().into()),
            DocumentChange::to(remote_key("west"), west.to_string().into()),
        ];
        let backup = with_changes(&ConfigState::default(), documents, "", 0).unwrap();

        assert_eq!(remote_with_domain(&backup, "east.example"), None);
        assert_eq!(remote_with_domain(&backup, "west.example").as_deref(), Some("west"));

        let fitted = without_remote(&backup, "west", 0).unwrap();
        let [(_, kept)] = &documents_of(&fitted, &["RateLimitPolicy", REMOTE_CLUSTER])[..] else {
            panic!("only the policy is left");
        };
        let expected = json!([{}, {"sharedWith": ["asia"], "giveUpAfter": "5s"}]);
        assert_eq!(kept["spec"]["limits"], expected);
    }
}
