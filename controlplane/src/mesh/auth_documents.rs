//! The form in which sidecars get AuthPolicies and their Secrets.
//!
//! A Secret is reduced to the hashes that the policies use. An older sidecar rejects an update with
//! an unknown field and keeps its old configuration, which would leave its Service unprotected. A
//! policy with such fields is therefore wrapped in an annotation of a deny-all AccessPolicy: newer
//! sidecars unwrap it, and older ones fail closed.

use std::collections::BTreeMap;
use std::sync::Arc;

use credentials::{Credentials, HTPASSWD};
use documents::resources::model::Id;
use documents::resources::{Key, has_identity_fields};
use serde_json::{Map, Value, json};

use super::ViewDocument;

/// The annotation that holds the actual policy inside a deny-all AccessPolicy, which older sidecars
/// enforce instead.
const WRAPPED: &str = "corelane.dev/policy";

/// The parts of a Secret that policies use.
#[derive(Default)]
struct SecretUse {
    has_keys: bool,
    has_users: bool,
}

/// Prepares the policies of one Service for its sidecars, and adds the hashes of their Secrets.
pub fn for_sidecars(
    policies: impl IntoIterator<Item = ViewDocument>,
    find_secret: impl Fn(&Id) -> Option<Arc<Credentials>>,
) -> Vec<ViewDocument> {
    let (mut documents, mut secrets) = (Vec::new(), BTreeMap::<Id, SecretUse>::new());
    for policy in policies {
        let json: Value = serde_json::from_str(&policy.text).unwrap_or_default();
        let id = |reference: &Value| {
            Some(Id {
                namespace: policy.key.namespace.clone(),
                name: reference["name"].as_str()?.into(),
            })
        };
        let (keys, users) = (&json["spec"]["apiKey"], &json["spec"]["basic"]["secretRef"]);
        for id in items(&keys["secretRefs"]).chain([&keys["secretRef"]]).filter_map(id) {
            secrets.entry(id).or_default().has_keys = true;
        }
        if let Some(id) = id(users) {
            secrets.entry(id).or_default().has_users = true;
        }
        documents.push(if has_identity_fields(&json) {
            wrap(&policy, &json["spec"])
        } else {
            policy
        });
    }
    let hashed = |(id, usage): (Id, SecretUse)| Some(hashes(&*find_secret(&id)?, id, &usage));
    documents.extend(secrets.into_iter().filter_map(hashed));
    documents
}

/// The name of the deny-all AccessPolicy that stands in for a policy of another kind.
pub fn stand_in_name(kind: &str, name: &str) -> String {
    let digest = rapidhash::v3::rapidhash_v3(name.as_bytes()) as u32;
    let start = name[..name.len().min(200)].trim_end_matches(['.', '-']);
    format!("{}.{start}.{digest:08x}", kind.to_ascii_lowercase())
}

/// Builds a document that older sidecars read as `reduced`, and newer ones as `whole`.
pub(super) fn with_fallback(whole: &ViewDocument, mut reduced: Value) -> ViewDocument {
    reduced["metadata"]["annotations"] = json!({WRAPPED: json!(whole).to_string()});
    ViewDocument { text: reduced.to_string().into(), ..whole.clone() }
}

/// Extracts the actual document from the annotation of one that stands in for it on older sidecars,
/// if there is one.
pub(super) fn unwrap(document: &ViewDocument) -> Option<ViewDocument> {
    if !document.text.contains(WRAPPED) {
        return None;
    }
    let mut json: Value = serde_json::from_str(&document.text).ok()?;
    let text = json.pointer_mut("/metadata/annotations")?.get_mut(WRAPPED)?.take();
    let inner: ViewDocument = serde_json::from_str(text.as_str()?).ok()?;
    let is_stand_in =
        document.key.kind == "AccessPolicy" && inner.key.namespace == document.key.namespace;
    (is_stand_in || inner.key == document.key).then_some(inner)
}

fn wrap(policy: &ViewDocument, spec: &Value) -> ViewDocument {
    let Key { kind, namespace, name } = &policy.key;
    let name = stand_in_name(kind, name);
    // A limit that an old sidecar cannot read is not worth an outage.
    let mut deny = json!({"dryRun": kind == "RateLimitPolicy" || spec["dryRun"] == true});
    if spec["targetRefs"].is_array() {
        let services = items(&spec["targetRefs"]).filter(|target| target["kind"] == "Service");
        deny["targetRefs"] = services.cloned().collect();
    }
    let annotations = json!({WRAPPED: json!(policy).to_string()});
    let document = json!({
        "apiVersion": "corelane.dev/v1",
        "kind": "AccessPolicy",
        "metadata": {"name": name, "namespace": namespace, "annotations": annotations},
        "spec": deny,
    });
    let key = Key { kind: "AccessPolicy".into(), namespace: namespace.clone(), name };
    ViewDocument { created: policy.created, key, text: document.to_string().into() }
}

fn hashes(
    credentials: &Credentials,
    Id { namespace, name }: Id,
    usage: &SecretUse,
) -> ViewDocument {
    // Sorted, so that all nodes send the same text.
    let keys = credentials.api_keys.iter().filter(|_| usage.has_keys);
    let keys: BTreeMap<_, _> = keys.collect();
    let mut entries: Map<_, _> =
        keys.into_iter().map(|(name, key)| (name.into(), key.to_string().into())).collect();
    if usage.has_users {
        entries.insert(HTPASSWD.into(), credentials.users.to_file().into());
    }
    let document = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": namespace},
        "stringData": entries,
    });
    let key = Key { kind: "Secret".into(), namespace, name };
    ViewDocument { created: 0, key, text: document.to_string().into() }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
