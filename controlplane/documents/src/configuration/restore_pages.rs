//! Divides the change to the documents of a large backup into pages, each of which leaves a valid
//! configuration.
//!
//! Jobs that name each other, before or after the restore, form a group, which is valid by itself and
//! is never divided, so that no run starts with a part of its graph. A cluster commits a page that this
//! makes very large in several Raft entries. The first page has the documents that are no jobs, and
//! the groups that their Enqueue filters name.

use std::collections::{BTreeMap, HashMap};

use serde_json::Value;

use super::ConfigState;
use crate::resources::{DocumentSet, Documents, job_name};
use crate::schedule::JobName;

/// Size of the documents on a page. With the escapes of JSON, its Raft entry has at most twice as much.
const PAGE_BYTES: usize = if cfg!(test) { 1_000 } else { 32 << 20 };
/// What a change of a document takes in addition to its text.
const OVERHEAD_BYTES: usize = 200;
/// Stands for the documents that are no jobs in a group. No job has this name.
const OTHER_DOCUMENTS: &str = "";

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
        let group_of = groups([current, wanted]);

        let mut linked = BTreeMap::<&str, Vec<&str>>::new();
        let mut changed = Vec::new();
        wanted.jobs().compare(current.jobs(), |name, _| match group_of.get(name) {
            Some(group) => linked.entry(group).or_default().push(name),
            None => changed.push(vec![name]),
        });
        let mut page = linked.remove(OTHER_DOCUMENTS).unwrap_or_default();
        changed.extend(linked.into_values());

        // Groups that shrink go first, so that no page exceeds the size limit of all jobs.
        changed.sort_by_cached_key(|names| text_bytes(wanted, names) > text_bytes(current, names));

        let size = |names: &[&str]| text_bytes(wanted, names) + names.len() * OVERHEAD_BYTES;
        let mut bytes = size(&page);
        for key in wanted.changed_others(current) {
            bytes += wanted.get(key).map_or(0, |document| document.text.len());
        }

        let mut pages = Vec::new();
        for names in changed {
            let added = size(&names);
            if !page.is_empty() && bytes + added > PAGE_BYTES {
                pages.push(std::mem::take(&mut page));
                bytes = 0;
            }

            page.extend(names);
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

fn text_bytes(documents: &DocumentSet, jobs: &[&str]) -> usize {
    jobs.iter().map(|name| documents.jobs().text_bytes(name)).sum()
}

/// Maps each job that names a job, or that a document names, to the first name of its group.
fn groups(sets: [&DocumentSet; 2]) -> HashMap<JobName, JobName> {
    let mut neighbours = BTreeMap::<JobName, Vec<JobName>>::new();
    for (from, to) in sets.into_iter().flat_map(references) {
        neighbours.entry(from.clone()).or_default().push(to.clone());
        neighbours.entry(to).or_default().push(from);
    }

    let mut groups = HashMap::new();
    while let Some(first) = neighbours.keys().next().cloned() {
        let mut open = vec![first.clone()];
        while let Some(name) = open.pop() {
            open.extend(neighbours.remove(&name).unwrap_or_default());
            groups.insert(name, first.clone());
        }
    }
    groups
}

/// Each document that names a job, with that job.
fn references(documents: &DocumentSet) -> impl Iterator<Item = (JobName, JobName)> {
    let mut queues = Vec::new();
    for (key, document) in documents.others().filter(|(_, it)| it.text.contains(r#""enqueue":"#)) {
        let document = serde_json::from_str(&document.text).unwrap_or_default();
        add_queues(&document, &key.namespace, &mut queues);
    }

    let queues = queues.into_iter().map(|queue| (OTHER_DOCUMENTS.into(), queue.into()));
    queues.chain(Documents::job_references(documents.jobs()))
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

    /// Twenty jobs, and a route that enqueues for one. Each even one from 10 follows the next, and
    /// `step` follows `root`.
    fn configuration(prefix: &str, root: usize, step: usize, queue: usize) -> ConfigState {
        let mut text = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: hook}}\n\
             spec: {{rules: [{{filters: [{{type: Enqueue, enqueue: {{job: {prefix}{queue}}}}}]}}]}}\n"
        );
        for number in 0..20 {
            let fields = match number {
                _ if number == step => format!("dependsOn: [{prefix}{root}]"),
                10.. if number % 2 == 0 => format!("dependsOn: [{prefix}{}]", number + 1),
                _ => "schedule: '@daily'".into(),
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
                assert!(first.changes.len() <= 5);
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
