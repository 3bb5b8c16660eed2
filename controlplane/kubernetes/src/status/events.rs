//! Reports the warnings of Ingresses as Events, which `kubectl describe` shows.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use documents::resources::model::Id;
use serde_json::{Value, json};

use super::render::MAX_MESSAGE_CHARS;
use super::{GATEWAY_CONTROLLER, Problem, StatusBook};
use crate::RETRY_INTERVAL;
use crate::client::{ApiClient, CONFLICT};
use crate::lease::Lease;

/// Time after which a Kubernetes Event is recreated, since the API server deletes it after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of Events per Ingress. Warnings about access restrictions take priority.
const MAX_EVENTS: usize = 20;

/// Creates Events while this replica holds the Lease.
pub(crate) async fn write_events(client: ApiClient, book: Arc<StatusBook>, lease: Arc<Lease>) {
    let mut created: HashMap<String, Instant> = HashMap::new();
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        created.retain(|_, time| time.elapsed() < REPEAT_INTERVAL);
        if !lease.is_held() {
            continue;
        }
        for (id, uid, mut warnings) in book.warnings() {
            warnings.sort_by_key(|warning| warning.reason != "AccessDenied");
            for warning in warnings.iter().take(MAX_EVENTS) {
                // The same warning gets the same name on all replicas, so it is never listed twice.
                let hash =
                    BuildHasherDefault::<DefaultHasher>::new().hash_one((&uid, &warning.message));
                let name = format!("corelane.{hash:016x}");
                if created.contains_key(&name) {
                    continue;
                }
                let path = format!("/api/v1/namespaces/{}/events", id.namespace);
                match client.create(&path, &event(&name, (&id, &uid), warning)).await {
                    Err(error) if error.code() != Some(CONFLICT) => {
                        client.report(&format!("create an Event for Ingress {id}"), &error);
                        break;
                    }
                    _ => created.insert(name, Instant::now()),
                };
            }
        }
    }
}

fn event(name: &str, (id, uid): (&Id, &str), warning: &Problem) -> Value {
    let now = format!("{:.0}", jiff::Timestamp::now());
    json!({
        "metadata": {"name": name},
        "involvedObject": {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "Ingress",
            "namespace": id.namespace,
            "name": id.name,
            "uid": uid,
        },
        "type": "Warning",
        "reason": warning.reason,
        "message": warning.message.chars().take(MAX_MESSAGE_CHARS).collect::<String>(),
        "source": {"component": GATEWAY_CONTROLLER},
        "count": 1,
        "firstTimestamp": now,
        "lastTimestamp": now,
    })
}
