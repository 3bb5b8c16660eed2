//! Converts the volume mounts of a CronJob's container.

use serde_json::{Value, json};

use super::cron_job::items;

/// Builds the entries of `command.volumes` for a container of `pod`. An `emptyDir` becomes a
/// subdirectory of the workspace that the job's steps share.
pub(super) fn convert(
    name: &str,
    pod: &Value,
    container: &Value,
    notes: &mut Vec<String>,
) -> Vec<Value> {
    let mut volumes = Vec::new();
    for mount in items(&container["volumeMounts"]) {
        let volume = items(&pod["volumes"]).iter().find(|volume| volume["name"] == mount["name"]);
        let path = mount["mountPath"].as_str().unwrap_or_default();
        let converted =
            volume.filter(|_| container["image"].is_string()).and_then(|it| entries(it, mount));
        let Some(converted) = converted else {
            let mut fields = volume.and_then(Value::as_object).into_iter().flat_map(|it| it.keys());
            let kind = fields.find(|field| *field != "name").map_or("unknown", |it| it);
            notes.push(format!("{name}: left out: volumeMounts: the {kind} volume at {path}"));
            continue;
        };
        for field in volume.into_iter().flat_map(|volume| dropped_settings(volume, mount)) {
            notes.push(format!("{name}: left out: {field} of the volume at {path}"));
        }
        for mut entry in converted {
            if let Some(path) = entry["hostPath"].as_str() {
                notes.push(format!("{name}: it needs a worker with --worker-volume {path}"));
            }
            if mount["readOnly"] == true {
                entry["readOnly"] = true.into();
            }
            volumes.push(entry);
        }
    }
    volumes
}

/// The `command.volumes` entries for one volume mount; `None` if the volume type has no equivalent.
fn entries(volume: &Value, mount: &Value) -> Option<Vec<Value>> {
    let path = mount["mountPath"].as_str().filter(|_| mount["subPathExpr"].is_null())?;
    let sub_path = mount["subPath"].as_str().filter(|it| !it.is_empty());
    if let Some(host_path) = volume["hostPath"]["path"].as_str() {
        let host_path = sub_path.map_or(host_path.into(), |it| join(host_path, it));
        return Some(vec![json!({"hostPath": host_path, "mountPath": path})]);
    }
    if volume.get("emptyDir").is_some() && sub_path.is_none() {
        return Some(vec![json!({"workspacePath": volume["name"], "mountPath": path})]);
    }
    let (secret, files) =
        (volume["secret"]["secretName"].as_str()?, items(&volume["secret"]["items"]));
    let file = |key: &Value, path: String| json!({"secretKeyRef": {"name": secret, "key": key}, "mountPath": path});
    match (sub_path, files) {
        (None, []) => Some(vec![json!({"secretRef": {"name": secret}, "mountPath": path})]),
        (None, files) => files
            .iter()
            .map(|it| Some(file(&it["key"], join(path, it["path"].as_str()?))))
            .collect(),
        (Some(key), []) => Some(vec![file(&key.into(), path.into())]),
        (Some(name), files) => {
            let selected = files.iter().find(|it| it["path"] == name)?;
            Some(vec![file(&selected["key"], path.into())])
        }
    }
}

/// The names of the settings of a volume and of its mount that [`entries`] does not convert.
fn dropped_settings(volume: &Value, mount: &Value) -> Vec<String> {
    let secret_items = items(&volume["secret"]["items"]).iter();
    let secret_items = secret_items.map(|item| ("secret.items[].", item, &["key", "path"][..]));
    let objects: [(&str, &Value, &[&str]); 4] = [
        ("hostPath.", &volume["hostPath"], &["path"]),
        ("emptyDir.", &volume["emptyDir"], &[]),
        ("secret.", &volume["secret"], &["secretName", "items"]),
        ("", mount, &["name", "mountPath", "subPath", "readOnly"]),
    ];
    let mut dropped = Vec::new();
    for (prefix, object, converted) in objects.into_iter().chain(secret_items) {
        let fields = object.as_object().into_iter().flatten();
        let fields = fields
            .filter(|(field, value)| !converted.contains(&field.as_str()) && has_effect(value));
        dropped.extend(fields.map(|(field, _)| format!("{prefix}{field}")));
    }
    dropped.dedup();
    dropped
}

/// Whether a volume option differs from the default that the API server fills in.
fn has_effect(option: &Value) -> bool {
    !option.is_null() && *option != "" && *option != "None" && *option != false && *option != 0o644
}

fn join(directory: &str, name: &str) -> String {
    format!("{}/{name}", directory.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_dropped_setting_is_named() {
        let mount = json!({"name": "a", "mountPath": "/a", "readOnly": true});
        let item = json!({"key": "k", "path": "k", "mode": 256});
        for (volume, expected) in [
            (json!({"emptyDir": {"medium": "Memory"}}), "emptyDir.medium"),
            (json!({"emptyDir": {"medium": "", "sizeLimit": "1Mi"}}), "emptyDir.sizeLimit"),
            (json!({"secret": {"defaultMode": 420, "items": [item, item]}}), "secret.items[].mode"),
            (json!({"hostPath": {"path": "/a", "type": "Socket"}}), "hostPath.type"),
        ] {
            assert_eq!(dropped_settings(&volume, &mount), [expected]);
        }
    }
}
