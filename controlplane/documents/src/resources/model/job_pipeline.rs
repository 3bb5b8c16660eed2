//! The fields of a ScheduledJob for pipelines: `withItemsFrom`, `waitFor`, `workspace` and volumes.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::ModelReader;
use super::job_secrets::secret_key;
use super::job_settings::long_duration;
use super::scheduled_job::is_true;
use crate::resources::job_name;
use crate::resources::tree::Node;
use crate::schedule::{ItemSource, Pipeline, Volume, VolumeSource, WaitFor, check_variable};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
const MIN_INTERVAL: Duration = Duration::from_millis(10);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const MAX_VOLUMES: usize = 64;

/// Reads the pipeline fields of `spec`. `is_step` says whether the job depends on others.
pub(super) fn read(
    namespace: &str,
    spec: &Node,
    is_step: bool,
    reader: &mut ModelReader<'_>,
) -> Pipeline {
    let has_workspace = is_true(spec, "workspace");
    if let Some(field) = spec.get("workspace").filter(|_| has_workspace) {
        if is_step {
            let text =
                "spec.workspace: expected it on the first job of the graph, whose steps all get it";
            reader.error(field.at, text);
        } else if is_true(spec, "everyNode") {
            reader.error(field.at, "spec.workspace: expected workspace or everyNode, not both");
        }
    }
    Pipeline {
        items_from: item_source(namespace, spec, reader),
        wait_for: spec.get("waitFor").map(|node| wait_for(namespace, node, reader)),
        has_workspace,
        allows_masked_outputs: is_true(spec, "allowMaskedOutputs"),
    }
}

fn item_source(namespace: &str, spec: &Node, reader: &mut ModelReader<'_>) -> Option<ItemSource> {
    let source = spec.get("withItemsFrom")?;
    if spec.get("withItems").is_some() || is_true(spec, "everyNode") {
        let text =
            "spec.withItemsFrom: expected only one of withItems, withItemsFrom and everyNode";
        reader.error(source.at, text);
    }
    let value = source.get("value")?;
    if let Err(error) = check_variable(value.text()?, "") {
        reader.error(value.at, format!("spec.withItemsFrom.value: {error}"));
    }
    let job = job_name(namespace, source.get("job")?.text()?).into();
    Some(ItemSource { job, value: value.text()?.into() })
}

fn wait_for(namespace: &str, node: &Node, reader: &mut ModelReader<'_>) -> WaitFor {
    let mut duration = |field: &str| {
        let duration = long_duration(node, field)?;
        if duration < MIN_INTERVAL {
            let text = format!("spec.waitFor.{field}: expected at least {MIN_INTERVAL:?}");
            reader.error(node.get(field)?.at, text);
        }
        Some(duration)
    };
    let names = node.get("jobs").map_or(&[][..], Node::items).iter().filter_map(Node::text);
    let jobs: Vec<_> = names.map(|name| job_name(namespace, name).into()).collect();
    WaitFor {
        interval: duration("interval").or(jobs.is_empty().then_some(DEFAULT_INTERVAL)),
        timeout: duration("timeout").unwrap_or(DEFAULT_TIMEOUT),
        jobs,
    }
}

/// Reads `command.volumes`.
pub(super) fn volumes(command: &Node, reader: &mut ModelReader<'_>) -> Vec<Volume> {
    let Some(list) = command.get("volumes").filter(|it| !it.items().is_empty()) else {
        return Vec::new();
    };
    if command.get("image").is_none() {
        let text = "spec.command.volumes needs image; other commands see the files of their worker";
        reader.error(list.at, text);
    } else if list.items().len() > MAX_VOLUMES {
        reader.error(list.at, format!("spec.command.volumes: expected at most {MAX_VOLUMES}"));
    }
    let mut mount_paths = HashSet::new();
    let volume = |(index, entry): (usize, &Node)| {
        let mut reject = |reason: &str| {
            reader.error(entry.at, format!("spec.command.volumes[{index}]: {reason}"));
            None
        };
        let text = |field: &str| entry.get(field)?.text();
        let mount_path = text("mountPath")?;
        if Path::new(mount_path) == Path::new("/") || !mount_paths.insert(PathBuf::from(mount_path))
        {
            return reject("expected a mountPath other than / and those of other volumes");
        }
        let sources = ["hostPath", "secretRef", "secretKeyRef", "workspacePath"];
        let source = match sources.map(|field| entry.get(field)) {
            [Some(path), None, None, None] => VolumeSource::HostPath(path.text()?.into()),
            [None, Some(secret), None, None] => {
                VolumeSource::Secret(secret.get("name")?.text()?.into())
            }
            [None, None, Some(_), None] => VolumeSource::SecretKey(secret_key(entry)?),
            [None, None, None, Some(name)] => VolumeSource::Workspace(name.text()?.into()),
            _ => {
                return reject(
                    "expected one of hostPath, secretRef, secretKeyRef and workspacePath",
                );
            }
        };
        Some(Volume {
            source,
            mount_path: mount_path.into(),
            is_read_only: is_true(entry, "readOnly"),
        })
    };
    list.items().iter().enumerate().filter_map(volume).collect()
}
