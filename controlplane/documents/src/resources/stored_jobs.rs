//! Parses as few stored jobs as possible, since there may be a million. A job can be validated
//! alone unless it has dependencies.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use super::canonical::canonical;
use super::documents::Documents;
use super::model::{self, ScheduledJob};
use super::stored::node;
use crate::resources::{JobDifference, JobDocuments, Key, job_key, job_name};
use crate::schedule::{JobName, JobSpec};

impl Documents {
    /// Validates and adds the jobs of a configuration. `right` holds jobs that are already known to
    /// be valid, and need not be parsed again.
    pub(crate) fn read_jobs(&mut self, jobs: &JobDocuments, right: &JobDocuments) {
        self.count += jobs.len();
        let (dependent, were_dependent) = (jobs.dependent(), right.dependent());
        let mut has_other_order = false;
        jobs.compare(right, |name, difference| {
            let is_dependent = dependent.contains(name);
            has_other_order |= is_dependent || were_dependent.contains(name);
            match difference {
                JobDifference::Removed => has_other_order |= !dependent.is_empty(),
                JobDifference::Changed if is_dependent => {} // with the others below
                JobDifference::Changed => {
                    let mut alone = Self::default();
                    alone.read_job(name, &jobs.text(name).unwrap_or_default());
                    if !alone.errors.is_empty() {
                        self.errors.append(&mut alone.errors);
                        self.files.append(&mut alone.files);
                    }
                }
            }
        });
        if has_other_order {
            self.read_dependent_jobs(jobs);
        } else {
            self.known.set_jobs(jobs);
        }
    }

    /// Adds all jobs that depend on other jobs or that other jobs depend on, and returns their
    /// keys.
    pub(crate) fn read_dependent_jobs(&mut self, jobs: &JobDocuments) -> Vec<Key> {
        self.known.set_jobs(jobs);
        let mut open: Vec<JobName> = jobs.dependent().iter().cloned().collect();
        open.extend(self.model.jobs.iter().flat_map(|job| names_before(job)));
        let (mut seen, mut read) = (HashSet::new(), Vec::new());
        while let Some(name) = open.pop() {
            let Some(text) = jobs.text(&name).filter(|_| seen.insert(name.clone())) else {
                continue;
            };
            let count = self.model.jobs.len();
            self.read_job(&name, &text);
            open.extend(self.model.jobs[count..].iter().flat_map(|job| names_before(job)));
            read.push(job_key(&name));
        }
        read
    }

    /// Each job that names another job, with that name.
    pub(crate) fn job_references(jobs: &JobDocuments) -> Vec<(JobName, JobName)> {
        let mut references = Vec::new();

        for name in jobs.dependent() {
            let mut alone = Self::default();
            alone.read_job(name, &jobs.text(name).unwrap_or_default());

            let named = alone.model.jobs.iter().flat_map(|job| names_before(job));
            references.extend(named.map(|other| (name.clone(), other)));
        }
        references
    }

    fn read_job(&mut self, name: &str, text: &str) {
        let file: Arc<str> = job_key(name).to_string().into();
        match serde_json::from_str(text) {
            Ok(document) => {
                self.files.push(file.clone());
                self.document(&file, &canonical(Cow::Owned(node(document))));
            }
            Err(_) => self.read(&file, text),
        }
    }
}

/// The jobs that a job depends on.
fn names_before(job: &ScheduledJob) -> impl Iterator<Item = JobName> {
    let namespace = &job.id.namespace;
    job.references().map(move |on| job_name(namespace, &on.name.value).into())
}

/// Parses the spec of a stored job; `None` if this version cannot read it.
pub(crate) fn read_spec(name: &str, text: &str) -> Option<Arc<JobSpec>> {
    let document = canonical(Cow::Owned(node(serde_json::from_str(text).ok()?)));
    model::read_spec(job_key(name), &document)
}
