//! Divides the change to the documents of a large backup into pages, each of which leaves a valid
//! configuration.
//!
//! The first page has all documents that can refer to each other: those that are no jobs, and the
//! jobs that a graph or an Enqueue filter names, before or after the restore. Each other job is
//! valid by itself, and so can be on any page.

use std::collections::HashSet;

use serde_json::Value;

use super::ConfigState;
use crate::resources::{DocumentSet, Documents, job_name};

/// Size of the jobs on a page. With the escapes of JSON, its Raft entry has at most twice as much.
const PAGE_BYTES: usize = if cfg!(test) { 1_000 } else { 32 << 20 };
/// What a change of a document takes in addition to its text.
const OVERHEAD_BYTES: usize = 200;

/// The pages that lead from the current documents to those of a backup. There is at least one.
#[derive(Debug)]
pub struct RestorePages<'a> {
    current: &'a DocumentSet,
    backup: &'a ConfigState,
    /// The names of the jobs that each page writes or deletes.
    pages: Vec<Vec<&'a str>>,
}

impl<'a> RestorePages<'a> {
    /// Divides the differences between `current` and `backup`.
    #[must_use]
    pub fn new(current: &'a ConfigState, backup: &'a ConfigState) -> Self {
        let current = current.documents();
        let wanted = backup.documents();
        let linked: HashSet<String> = linked_jobs(current).chain(linked_jobs(wanted)).collect();

        let mut page = Vec::new();
        let mut independent = Vec::new();
        wanted.jobs().compare(current.jobs(), |name, _| match linked.contains(name) {
            true => page.push(name),
            false => independent.push(name),
        });

        // Jobs that shrink go first, so that no page exceeds the size limit of all jobs.
        let size = |set: &DocumentSet, name: &str| set.jobs().text_bytes(name);
        independent.sort_by_cached_key(|name| size(wanted, name) > size(current, name));

        let mut pages = Vec::new();
        let mut bytes: usize = page.iter().map(|name| size(wanted, name) + OVERHEAD_BYTES).sum();
        for name in independent {
            let added = size(wanted, name) + OVERHEAD_BYTES;
            if bytes > 0 && bytes + added > PAGE_BYTES {
                pages.push(std::mem::take(&mut page));
                bytes = 0;
            }

            page.push(name);
            bytes += added;
        }
        pages.push(page);

        Self { current, backup, pages }
    }

    /// The number of jobs on the pages after the one with this index.
    #[must_use]
    pub fn jobs_after(&self, index: usize) -> usize {
        self.pages.iter().skip(index.saturating_add(1)).map(Vec::len).sum()
    }

    /// The current documents with the changes of one page, without a history.
    #[must_use]
    pub fn state(&self, index: usize) -> ConfigState {
        let wanted = self.backup.documents();
        let mut jobs = self.current.jobs().clone();

        for name in self.pages.get(index).into_iter().flatten() {
            match wanted.jobs().get(name) {
                Some(document) => jobs.insert(name, &document),
                None => _ = jobs.remove(name),
            }
        }

        let others = if index == 0 { wanted } else { self.current };
        self.backup.with_documents(others.with_jobs(jobs))
    }
}

/// The jobs that name other jobs, or that a document names.
fn linked_jobs(documents: &DocumentSet) -> impl Iterator<Item = String> {
    let in_graphs = Documents::default().read_dependent_jobs(documents.jobs());
    let mut names: Vec<String> =
        in_graphs.iter().map(|key| job_name(&key.namespace, &key.name).into_owned()).collect();

    for (key, document) in documents.others().filter(|(_, it)| it.text.contains(r#""enqueue":"#)) {
        let document = serde_json::from_str(&document.text).unwrap_or_default();
        add_queues(&document, &key.namespace, &mut names);
    }
    names.into_iter()
}

/// Adds the job of each Enqueue filter in `value`.
fn add_queues(value: &Value, namespace: &str, names: &mut Vec<String>) {
    if let Some(job) = value.pointer("/enqueue/job").and_then(Value::as_str) {
        names.push(job_name(namespace, job).into_owned());
    }

    let fields = value.as_object().into_iter().flat_map(|object| object.values());
    for inner in fields.chain(value.as_array().into_iter().flatten()) {
        add_queues(inner, namespace, names);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Compiler;
    use crate::configuration::Change;
    use crate::configuration::plan::{Plan, plan_apply, plan_documents};
    use crate::resources::SourceText;

    fn commit(state: &mut ConfigState, plan: Plan) {
        let change = Change {
            base: state.revision(),
            id: 0,
            at_ms: 0,
            by: String::new(),
            from: String::new(),
            what: String::new(),
            documents: plan.changes,
        };
        state.write(change).unwrap();
    }

    fn job(name: &str, fields: &str) -> String {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
             spec: {{http: {{url: 'http://a/', method: POST}}, {fields}}}\n"
        )
    }

    /// Twenty jobs, a graph of two of them, and a route that enqueues for a third.
    fn configuration(prefix: &str, root: usize, step: usize, queue: usize) -> ConfigState {
        let mut text = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: hook}}\n\
             spec: {{rules: [{{filters: [{{type: Enqueue, enqueue: {{job: {prefix}{queue}}}}}]}}]}}\n"
        );
        for number in 0..20 {
            let fields = match number == step {
                true => format!("dependsOn: [{prefix}{root}]"),
                false => "schedule: '@daily'".into(),
            };
            text += &job(&format!("{prefix}{number}"), &fields);
        }

        let mut state = ConfigState::default();
        let source = SourceText { name: "a.yaml".into(), text };
        let plan = plan_apply(&Compiler::default(), &state, &[source]).unwrap();
        commit(&mut state, plan);
        state
    }

    #[test]
    fn each_page_is_valid_whatever_the_current_documents_refer_to() {
        let backup = configuration("a", 9, 0, 8);
        let others = [configuration("a", 0, 9, 1), configuration("b", 0, 9, 1)];

        for mut current in others.into_iter().chain([ConfigState::default()]) {
            loop {
                let pages = RestorePages::new(&current, &backup);
                let plan = |index| {
                    plan_documents(&Compiler::default(), &current, pages.state(index).documents())
                };
                let previewed = (0..pages.pages.len()).map(|it| plan(it).unwrap().changes.len());
                let whole = plan_documents(&Compiler::default(), &current, backup.documents());
                assert_eq!(previewed.sum::<usize>(), whole.unwrap().changes.len());

                let is_last = pages.jobs_after(0) == 0;
                let first = plan(0).unwrap();
                assert!(first.changes.len() < 15);
                commit(&mut current, first);
                if is_last {
                    break;
                }
            }

            let rest = plan_documents(&Compiler::default(), &current, backup.documents());
            assert!(rest.unwrap().changes.is_empty());
        }
    }
}
