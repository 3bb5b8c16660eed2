//! Finds the feature level (compatibility version) that a ScheduledJob needs, fast enough for a
//! million jobs.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::features::{Feature, JOB_OPTIONS, JOB_PIPELINES};

const GRAPH_OPTIONS: Feature = Feature { name: "overlapBackfills or allowMaskedOutputs", level: 5 };

const TASK_OPTIONS: Feature = Feature { name: "notifyOnce, or a limit of tasks,", level: 5 };

const QUEUE_POLICY: Feature = Feature { name: "spec.queue of a job", level: 6 };

type Field = Option<IgnoredAny>;

#[derive(Deserialize)]
struct Document {
    spec: Spec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    schedule: Field,
    depends_on: Option<Vec<IgnoredAny>>,
    parameters: Field,
    notify: Option<Value>,
    overdue_after: Field,
    max_active_runs: Field,
    pool: Field,
    every_node: Field,
    keep_runs_for: Field,
    with_items_from: Field,
    wait_for: Field,
    workspace: Field,
    no_success_within: Field,
    overlap_backfills: Field,
    allow_masked_outputs: Field,
    notify_once: Field,
    max_tasks: Field,
    max_task_mebibytes: Field,
    queue: Field,
    #[serde(alias = "http")]
    command: Action,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Action {
    env_from: Field,
    image: Field,
    headers_from: Field,
    volumes: Field,
}

/// The newest version-gated feature that a job, given as canonical JSON, uses. `None` if every
/// release accepts the job.
pub(super) fn feature_of(text: &str) -> Option<Feature> {
    let Document { spec } = serde_json::from_str(text).ok()?;
    if spec.queue.is_some() {
        return Some(QUEUE_POLICY);
    }
    if spec.overlap_backfills.is_some() || spec.allow_masked_outputs.is_some() {
        return Some(GRAPH_OPTIONS);
    }
    if spec.notify_once.or(spec.max_tasks).or(spec.max_task_mebibytes).is_some() {
        return Some(TASK_OPTIONS);
    }
    let Action { env_from, image, headers_from, volumes } = spec.command;
    let pipeline_fields =
        [spec.with_items_from, spec.wait_for, spec.workspace, spec.no_success_within, volumes];
    if pipeline_fields.iter().any(Option::is_some)
        || spec.notify.as_ref().is_some_and(has_webhook_options)
    {
        return Some(JOB_PIPELINES);
    }
    let new_fields = [
        spec.parameters,
        spec.notify.map(|_| IgnoredAny),
        spec.overdue_after,
        spec.max_active_runs,
        spec.pool,
        spec.every_node,
        spec.keep_runs_for,
        env_from,
        image,
        headers_from,
    ];
    let is_on_request = spec.schedule.is_none() && spec.depends_on.is_none_or(|on| on.is_empty());
    (is_on_request || new_fields.iter().any(Option::is_some)).then_some(JOB_OPTIONS)
}

/// Whether a list of webhooks uses headers, a format or an event that releases before feature level
/// (compatibility version) 4 do not support.
pub(super) fn has_webhook_options(notify: &Value) -> bool {
    notify.as_array().into_iter().flatten().any(|webhook| {
        let mut events = webhook["events"].as_array().into_iter().flatten();
        events.any(|event| event == "Succeeded" || event == "NoSuccess")
            || webhook.get("headersFrom").or(webhook.get("format")).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_policy_needs_level_6() {
        let text = r#"{"spec":{"queue":{"rate":5},"maxTasks":9,"http":{}}}"#;
        assert_eq!(feature_of(text).map(|feature| feature.level), Some(6));
    }

    #[test]
    fn graph_options_need_level_5() {
        for field in ["overlapBackfills", "allowMaskedOutputs"] {
            let text = format!(r#"{{"spec":{{"{field}":false,"workspace":true,"http":{{}}}}}}"#);
            assert_eq!(feature_of(&text), Some(GRAPH_OPTIONS));
        }
    }

    #[test]
    fn pipelines_need_level_4() {
        for spec in [
            r#""withItemsFrom":{},"http":{}"#,
            r#""waitFor":{},"http":{}"#,
            r#""workspace":false,"http":{}"#,
            r#""noSuccessWithin":"1h","http":{}"#,
            r#""notify":[{"events":["Succeeded"]}],"http":{}"#,
            r#""notify":[{"format":"json"}],"http":{}"#,
            r#""command":{"volumes":[]}"#,
        ] {
            assert_eq!(feature_of(&format!(r#"{{"spec":{{{spec}}}}}"#)), Some(JOB_PIPELINES));
        }
    }

    #[test]
    fn only_new_fields_need_level_1() {
        for (spec, expected) in [
            (r#""schedule":"@daily","command":{"env":{"pool":"x"}}"#, false),
            (r#""dependsOn":["a"],"http":{}"#, false),
            (r#""dependsOn":[],"http":{}"#, true),
            (r#""command":{"env":{"schedule":"x"}}"#, true),
            (r#""schedule":"@daily","notify":[],"http":{}"#, true),
            (r#""schedule":"@daily","http":{"headersFrom":[]}"#, true),
            (r#""schedule":"@daily","command":{"image":"a"}"#, true),
        ] {
            let feature = feature_of(&format!(r#"{{"spec":{{{spec}}}}}"#));
            assert_eq!(feature, expected.then_some(JOB_OPTIONS), "{spec}");
        }
    }
}
