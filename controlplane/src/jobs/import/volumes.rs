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
        for pointer in ["/hostPath/type", "/secret/optional", "/secret/defaultMode"] {
            if volume.is_some_and(|volume| volume.pointer(pointer).is_some_and(has_effect)) {
                let field = pointer[1..].replace('/', ".");
                notes.push(format!("{name}: left out: {field} of the volume at {path}"));
            }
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

/// Whether a volume option differs from the default that the API server fills in.
fn has_effect(option: &Value) -> bool {
    *option != "" && *option != false && *option != 0o644
}

fn join(directory: &str, name: &str) -> String {
    format!("{}/{name}", directory.trim_end_matches('/'))
}
