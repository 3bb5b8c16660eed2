//! Recognises ScheduledJobs that need feature level 1, fast enough for a million of them.

use serde::Deserialize;
use serde::de::IgnoredAny;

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
    notify: Field,
    overdue_after: Field,
    max_active_runs: Field,
    pool: Field,
    every_node: Field,
    keep_runs_for: Field,
    #[serde(alias = "http")]
    command: Action,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Action {
    env_from: Field,
    image: Field,
    headers_from: Field,
}

/// Whether nodes of level 0 would reject a job, given as canonical JSON.
pub(super) fn needs_level_1(text: &str) -> bool {
    let Ok(Document { spec }) = serde_json::from_str(text) else { return false };
    let Action { env_from, image, headers_from } = spec.command;
    let new_fields = [
        spec.parameters,
        spec.notify,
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
    is_on_request || new_fields.iter().any(Option::is_some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_fields_need_the_level() {
        for (spec, expected) in [
            (r#""schedule":"@daily","command":{"env":{"pool":"x"}}"#, false),
            (r#""dependsOn":["a"],"http":{}"#, false),
            (r#""dependsOn":[],"http":{}"#, true),
            (r#""command":{"env":{"schedule":"x"}}"#, true),
            (r#""schedule":"@daily","notify":[],"http":{}"#, true),
            (r#""schedule":"@daily","http":{"headersFrom":[]}"#, true),
            (r#""schedule":"@daily","command":{"image":"a"}"#, true),
        ] {
            assert_eq!(needs_level_1(&format!(r#"{{"spec":{{{spec}}}}}"#)), expected, "{spec}");
        }
    }
}
