//! ScheduledJobs out of what others have: a crontab, or CronJobs of Kubernetes.
//!
//! What cannot be carried over is told, never left out in silence.

mod cron_job;
mod crontab;
mod naming;

use std::collections::HashSet;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::schedule::expression::{Expression, Job};

/// A text, and how it is read.
#[derive(Clone, Debug)]
pub struct ImportSource {
    /// Its file, for what there is to say of one among several.
    pub name: String,
    /// All of it.
    pub text: String,
    /// See [`ImportOptions`].
    pub options: ImportOptions,
}

/// How a text is read.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// A crontab has users before its commands, as /etc/crontab.
    pub has_users: bool,
    /// Whose clock a crontab follows, if it does not say; UTC without it.
    pub time_zone: Option<String>,
}

/// What has become of a text.
#[derive(Debug, Default)]
pub struct Imported {
    /// Documents.
    pub jobs: Vec<Value>,
    /// What behaves otherwise, with its place.
    pub notes: Vec<String>,
    /// What could not be carried over, with its place.
    pub errors: Vec<String>,
    /// What holds for all jobs, and is noted once.
    hints: Vec<&'static str>,
}

impl Imported {
    /// The documents as a file has them.
    #[must_use]
    pub fn yaml(&self) -> String {
        let document = |job: &Value| {
            // YAML has JSON in it, so that what cannot be written nicely is written all the same.
            let text = serde_saphyr::to_string(job).unwrap_or_else(|_| job.to_string());
            text.trim_end().to_owned() + "\n"
        };
        self.jobs.iter().map(document).collect::<Vec<_>>().join("---\n")
    }
}

/// Reads a text.
#[must_use]
pub fn import(text: &str, options: &ImportOptions) -> Imported {
    finish(read(text, options))
}

/// Reads several texts, so that no two of their jobs have the same name.
#[must_use]
pub fn import_all(sources: &[ImportSource]) -> Imported {
    if let [one] = sources {
        return import(&one.text, &one.options);
    }
    let mut all = Imported::default();
    for ImportSource { name, text, options } in sources {
        let Imported { jobs, notes, errors, hints } = read(text, options);
        all.jobs.extend(jobs);
        all.notes.extend(notes.iter().map(|note| format!("{name}: {note}")));
        all.errors.extend(errors.iter().map(|error| format!("{name}: {error}")));
        let is_new = |hint: &&str| !all.hints.contains(hint);
        let new: Vec<_> = hints.into_iter().filter(is_new).collect();
        all.hints.extend(new);
    }
    finish(all)
}

fn read(text: &str, options: &ImportOptions) -> Imported {
    let documents = crate::resources::plain_documents(text);
    match documents.have_kinds {
        true => cron_job::import(&documents),
        false => crontab::import(text, options),
    }
}

fn finish(mut imported: Imported) -> Imported {
    imported.notes.extend(imported.hints.iter().map(|hint| (*hint).to_owned()));
    let mut names = HashSet::new();
    for job in &mut imported.jobs {
        let id = |job: &Value| (job["metadata"]["namespace"].to_string(), name_of(job));
        let name = name_of(job);
        let mut number = 2;
        while !names.insert(id(job)) {
            job["metadata"]["name"] = format!("{name}-{number}").into();
            number += 1;
        }
    }
    if imported.jobs.is_empty() && imported.errors.is_empty() {
        imported.notes.push("there are no jobs in it".into());
    }
    if !imported.jobs.is_empty() {
        let text =
            "remove the imported lines or CronJobs where they are now, or everything runs twice";
        imported.notes.push(text.into());
    }
    imported
}

fn name_of(job: &Value) -> String {
    job["metadata"]["name"].as_str().unwrap_or_default().to_owned()
}

/// Why a schedule cannot be read, if so.
fn fault(schedule: &str) -> Option<String> {
    let job = Job { name: "", zone: &TimeZone::UTC, since: Timestamp::UNIX_EPOCH };
    Expression::parse(schedule, job).err().map(|error| error.to_string())
}

fn document(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "corelane.dev/v1",
        "kind": "ScheduledJob",
        "metadata": {"name": name},
        "spec": spec,
    })
}
