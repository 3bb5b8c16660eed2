//! Checks the jobs and Secrets that Enqueue filters name, and collects what the filters need of them.

use std::collections::HashMap;
use std::sync::Arc;

use credentials::{SigningKeyError, SigningKeys, SigningKeysByName};
use routing::config::enqueue::{Enqueue, Signature};
use routing::config::filters::Filter;
use routing::config::input::Route;

use crate::resources::model::{HttpRoute, Id, Model, RouteKind};
use crate::resources::{Diagnostic, DocumentIndex, JOB};
use crate::schedule::{Action, JobSpec, unsuitable_setting};
use crate::suggest::hint;

/// Why a rule cannot have its Enqueue filter.
#[derive(Debug, thiserror::Error)]
enum EnqueueError {
    #[error("there is an Enqueue already")]
    Repeated,
    #[error("Enqueue would store nothing, since another filter responds before it")]
    Unreachable,
    #[error("a GRPCRoute cannot have Enqueue, which takes only text")]
    Grpc,
    #[error("the route of a Service cannot have Enqueue, since a sidecar stores no tasks")]
    Sidecar,
    #[error("enqueue.job: there is no ScheduledJob {job}{hint}")]
    UnknownJob { job: Id, hint: String },
    #[error("enqueue.job: {job} takes no tasks, since it has {setting}")]
    UnsuitableJob { job: Id, setting: &'static str },
    #[error("enqueue.job: {job} sends {method}, whose body handlers ignore; set http.method: POST")]
    IgnoredBody { job: Id, method: String },
    #[error("enqueue.parameters: {job} has no parameter {name}{hint}")]
    UnknownParameter { job: Id, name: String, hint: String },
    #[error("enqueue.signature.secretRef: there is no Secret {secret}{hint}")]
    UnknownSecret { secret: Id, hint: String },
    #[error("enqueue.signature.secretRef: Secret {secret}: {cause}")]
    InvalidSecret { secret: Id, cause: SigningKeyError },
}

/// What Enqueue filters take from the Secrets and jobs that they name.
#[derive(Default)]
pub(super) struct References {
    pub(super) signing_keys: SigningKeysByName,
    /// The maximum size of a body, by the `namespace/name` of the job.
    pub(super) task_body_limits: HashMap<String, usize>,
}

/// Resolves the references of Enqueue filters, each job and Secret once.
struct Resolver<'a> {
    model: &'a Model,
    known: &'a DocumentIndex,
    /// `None` for a job with errors of its own.
    jobs: HashMap<Id, Option<Arc<JobSpec>>>,
    found: References,
}

/// Reports the Enqueue filters that could store no task, and resolves the references of the others.
/// `routes` is parallel to `model.routes`.
pub(super) fn resolve(
    model: &Model,
    routes: &[&Route],
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> References {
    let mut resolver =
        Resolver { model, known, jobs: HashMap::new(), found: References::default() };

    for (document, route) in model.routes.iter().zip(routes) {
        for (n, rule) in route.rules.iter().enumerate() {
            let mut filters = rule.filters.iter().flat_map(|filters| filters.enqueues());
            let Some(filter) = filters.next() else { continue };

            let result = match filters.next() {
                Some(_) => Err(EnqueueError::Repeated),
                None if rule.filters.iter().flat_map(|it| &it.list).any(always_responds) => {
                    Err(EnqueueError::Unreachable)
                }
                None => resolver.check(document, filter),
            };
            if let Err(error) = result {
                let text = format!("spec.rules[{n}].filters: {error}");
                faults.push(Diagnostic::new(&document.location, text));
            }
        }
    }
    resolver.found
}

fn always_responds(filter: &Filter) -> bool {
    match filter {
        Filter::StaticFiles(files) => !files.continues,
        other => matches!(other, Filter::DirectResponse(_) | Filter::Redirect(_)),
    }
}

impl Resolver<'_> {
    fn check(&mut self, route: &HttpRoute, filter: &Enqueue) -> Result<(), EnqueueError> {
        if route.kind == RouteKind::Grpc {
            return Err(EnqueueError::Grpc);
        }
        if !route.services.is_empty() {
            return Err(EnqueueError::Sidecar);
        }

        let id = |name: &str| Id { namespace: route.id.namespace.clone(), name: name.into() };
        self.check_job(id(&filter.job), filter)?;
        match &filter.signature {
            Some(signature) => self.add_keys(id(&signature.secret), signature),
            None => Ok(()),
        }
    }

    fn check_job(&mut self, job: Id, filter: &Enqueue) -> Result<(), EnqueueError> {
        if !self.known.has(JOB, &job) {
            return Err(EnqueueError::UnknownJob { hint: self.known.hint(JOB, &job), job });
        }

        let spec = self.jobs.entry(job.clone()).or_insert_with(|| {
            let from_file = self.model.jobs.iter().find(|it| it.id == job);
            from_file.map_or_else(|| self.known.stored_job(&job), |it| it.spec.clone())
        });
        let Some(spec) = spec else { return Ok(()) };
        self.found.task_body_limits.insert(job.to_string(), spec.queue.body_limit());

        // Finding dependents would parse all stored jobs. `apply` warns of them instead.
        if let Some(setting) = unsuitable_setting(spec, false) {
            return Err(EnqueueError::UnsuitableJob { job, setting });
        }
        if let Action::Http(http) = &spec.action
            && matches!(http.method.as_str(), "GET" | "HEAD")
        {
            return Err(EnqueueError::IgnoredBody { job, method: http.method.clone() });
        }

        let mut names = filter.parameters.iter().map(|(name, _)| name);
        let Some(name) = names.find(|name| !spec.parameters.contains_key(*name)) else {
            return Ok(());
        };
        let hint = hint(name, spec.parameters.keys().map(String::as_str));
        Err(EnqueueError::UnknownParameter { job, name: name.clone(), hint })
    }

    fn add_keys(&mut self, secret: Id, signature: &Signature) -> Result<(), EnqueueError> {
        let name = (secret.to_string(), signature.scheme.clone());
        if self.found.signing_keys.contains_key(&name) {
            return Ok(());
        }

        let Some(document) = self.model.secrets.iter().find(|it| it.id == secret) else {
            if self.known.has("Secret", &secret) {
                return Ok(()); // it has errors of its own
            }
            let hint = self.known.hint("Secret", &secret);
            return Err(EnqueueError::UnknownSecret { secret, hint });
        };

        let keys = SigningKeys::read(&document.values, &signature.scheme);
        let keys = keys.map_err(|cause| EnqueueError::InvalidSecret { secret, cause })?;
        self.found.signing_keys.insert(name, Arc::new(keys));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::load_text;

    const OTHERS: &str = "\
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: events}
spec: {parameters: {USER: nobody}, http: {url: 'http://a/', method: POST}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: ping}
spec: {http: {url: 'http://a/'}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: items}
spec: {withItems: [a], http: {url: 'http://a/'}}
---
apiVersion: v1
kind: Secret
metadata: {name: hooks}
stringData: {key: not base64}
---
apiVersion: corelane.dev/v1
kind: HTTPFilter
metadata: {name: shared}
spec: {type: Enqueue, enqueue: {job: events}}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {ports: [{port: 80}]}
";

    fn errors(spec: &str) -> String {
        let text = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: a}}\n\
             spec: {{{spec}}}\n{OTHERS}"
        );
        let errors = load_text("a.yaml", &text, 1).err().unwrap_or_default();
        errors.iter().map(ToString::to_string).collect()
    }

    fn rule(settings: &str) -> String {
        format!("rules: [{{filters: [{{type: Enqueue, enqueue: {{{settings}}}}}]}}]")
    }

    #[test]
    fn a_filter_that_could_store_no_task_is_an_error() {
        let signed = |scheme, secret| {
            format!("job: events, signature: {{scheme: {scheme}, secretRef: {{name: {secret}}}}}")
        };
        assert_eq!(errors(&rule(&signed("GitHub", "hooks"))), "");

        for (settings, expected) in [
            ("job: event", "there is no ScheduledJob default/event"),
            ("job: items", "takes no tasks, since it has withItems"),
            ("job: ping", "sends GET, whose body handlers ignore"),
            ("job: events, parameters: {USR: a}", "has no parameter USR"),
            ("job: events, parameters: {USER: '${user}'}", "unknown variable 'user'"),
            ("job: events, id: '${path}', idField: id", "expected id or idField, not both"),
            ("job: events, headers: [Cookie]", "Cookie would be stored in plain text"),
            ("job: events, headers: [authorization]", "would be stored in plain text"),
            ("job: events, headers: [Content-Length]", "the node itself writes Content-Length"),
            (&signed("GitHub", "other"), "there is no Secret default/other"),
            (&signed("StandardWebhooks", "hooks"), "the entry key: expected base64"),
            (&signed("HMAC", "hooks"), "the scheme HMAC needs header"),
            (&signed("Shopify, prefix: a", "hooks"), "prefix needs the scheme HMAC"),
            (&signed("HMAC, header: A, signedText: a", "hooks"), "expected ${body} once"),
            (&signed("HMAC, header: A, signedText: '${b}${body}'", "hooks"), "not ${b}"),
            (&signed("HMAC, header: A, timestampHeader: T", "hooks"), "need each other"),
            (
                &signed("HMAC, header: A, signedText: '${timestamp}${body}'", "hooks"),
                "need each other",
            ),
        ] {
            let errors = errors(&rule(settings));
            assert!(errors.contains(expected), "{settings}: {errors}");
        }
    }

    #[test]
    fn only_a_rule_of_a_gateway_can_have_the_filter_and_only_once() {
        let shared = "{type: ExtensionRef, extensionRef: {name: shared}}";
        let parent = "parentRefs: [{group: '', kind: Service, name: shop}]";
        assert_eq!(errors(&format!("rules: [{{filters: [{shared}]}}]")), "");

        for (spec, expected) in [
            (format!("rules: [{{filters: [{shared}, {shared}]}}]"), "there is an Enqueue already"),
            (
                format!("rules: [{{filters: [{shared}, {{type: DirectResponse}}]}}]"),
                "would store nothing",
            ),
            (format!("{parent}, {}", rule("job: events")), "a sidecar stores no tasks"),
            (
                format!(
                    "rules: [{{backendRefs: [{{name: shop, port: 80, filters: [{shared}]}}]}}]"
                ),
                "has Enqueue, which only a rule can have",
            ),
        ] {
            let errors = errors(&spec);
            assert!(errors.contains(expected), "{spec}: {errors}");
        }
    }
}
