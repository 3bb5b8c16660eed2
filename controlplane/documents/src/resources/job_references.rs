//! Warnings about pools and Secrets that applied jobs refer to and that do not exist.
//!
//! These are not errors, because deleting a pool or Secret must not make a million stored jobs invalid.

use super::model::Id;
use super::{Diagnostic, Document, DocumentIndex, JOB, Key, job_name, read_spec, split_name};
use crate::schedule::{Action, EnvSource, JobSpec, VolumeSource, WebhookUrl};

/// The kinds and names of the documents that a job needs in its namespace.
fn references(spec: &JobSpec) -> Vec<(&'static str, &str)> {
    let mut secrets: Vec<&str> = match &spec.action {
        Action::Http(http) => http.headers_from.iter().map(|it| &*it.source.name).collect(),
        Action::Command(command) => {
            let sources = command.env_from.iter();
            let names = sources.map(|source| match source {
                EnvSource::Secret { name, .. } => &**name,
                EnvSource::Key(variable) => &*variable.source.name,
            });
            let mounted = command.volumes.iter().filter_map(|volume| match &volume.source {
                VolumeSource::Secret(name) => Some(&**name),
                VolumeSource::SecretKey(source) => Some(&*source.name),
                VolumeSource::HostPath(_) | VolumeSource::Workspace(_) => None,
            });
            names.chain(mounted).collect()
        }
    };
    secrets.extend(spec.alerts.notify.iter().flatten().filter_map(|webhook| match &webhook.url {
        WebhookUrl::Secret(source) => Some(&*source.name),
        WebhookUrl::Plain(_) => None,
    }));
    let headers = spec.alerts.notify.iter().flatten().flat_map(|it| &it.options.headers_from);
    secrets.extend(headers.map(|header| &*header.source.name));
    secrets.sort_unstable();
    secrets.dedup();
    let pool = spec.active.pool.iter().map(|pool| ("JobPool", split_name(pool).1));
    pool.chain(secrets.into_iter().map(|name| ("Secret", name))).collect()
}

/// One warning for each reference of a document to a pool or Secret that does not exist.
pub(crate) fn missing_references(
    document: &Document,
    known: &DocumentIndex,
    exists: impl Fn(&Key) -> bool,
) -> Vec<Diagnostic> {
    let Document { key, text, .. } = document;
    // Reading a job is slow, and most refer to nothing.
    if key.kind != JOB || !(text.contains(r#""pool":"#) || text.contains(r#""secret"#)) {
        return Vec::new();
    }
    let namespace = &key.namespace;
    let place = known.place(JOB, &Id { namespace: namespace.clone(), name: key.name.clone() });
    let Some((place, spec)) = place.zip(read_spec(&job_name(namespace, &key.name), text)) else {
        return Vec::new();
    };
    let warning = |(kind, name): (&str, &str)| {
        let wanted = Key { kind: kind.into(), namespace: namespace.clone(), name: name.into() };
        let text = format!("the job needs {kind} {namespace}/{name}, which does not exist");
        (!exists(&wanted)).then(|| Diagnostic::new(place, text))
    };
    references(&spec).into_iter().filter_map(warning).collect()
}
