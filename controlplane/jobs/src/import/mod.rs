//! Converts crontabs and Kubernetes CronJobs to ScheduledJobs.
//!
//! Everything that cannot be converted is reported as a note or an error.

mod cron_job;
mod crontab;
mod naming;
mod volumes;

use std::collections::HashSet;

use documents::schedule::expression::{Expression, Job};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

/// One input file of an import.
#[derive(Clone, Debug)]
pub struct ImportSource {
    /// The file name, used in messages if there are several files.
    pub name: String,
    /// The contents of the file.
    pub text: String,
    /// How to interpret the file.
    pub options: ImportOptions,
}

/// Options for importing a crontab.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// Whether lines have a user field, as in /etc/crontab.
    pub has_users: bool,
    /// The time zone of a crontab without `CRON_TZ`. Defaults to UTC.
    pub time_zone: Option<String>,
}

/// The result of an import.
#[derive(Debug, Default)]
pub struct Imported {
    /// The ScheduledJob documents.
    pub jobs: Vec<Value>,
    /// Differences in behaviour, each with its location.
    pub notes: Vec<String>,
    /// Entries that could not be converted, each with its location.
    pub errors: Vec<String>,
    /// Notes that apply to all jobs and are printed once.
    hints: Vec<&'static str>,
}

impl Imported {
    /// The documents as one YAML stream.
    #[must_use]
    pub fn yaml(&self) -> String {
        let document = |job: &Value| {
            // JSON is valid YAML, so it serves as the fallback.
            let text = serde_saphyr::to_string(job).unwrap_or_else(|_| job.to_string());
            text.trim_end().to_owned() + "\n"
        };
        self.jobs.iter().map(document).collect::<Vec<_>>().join("---\n")
    }
}

/// Converts one crontab or CronJob manifest.
#[must_use]
pub fn import(text: &str, options: &ImportOptions) -> Imported {
    finish(read(text, options))
}

/// Converts several files, and gives their jobs unique names.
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
    let documents = documents::resources::plain_documents(text);

    // A syntax error can hide the `kind` of a manifest.
    let begins_manifest = |line: &str| line.starts_with('{') || line.starts_with("apiVersion:");
    match documents.have_kinds || text.lines().any(begins_manifest) {
        true => cron_job::import(&documents),
        false => crontab::import(text, options),
    }
}

fn finish(mut imported: Imported) -> Imported {
    imported.notes.extend(imported.hints.iter().map(|hint| (*hint).to_owned()));
    let mut names = HashSet::new();
    let mut previous = Value::Null;
    for job in &mut imported.jobs {
        // A step depends on the job before it, which may just have been renamed.
        if let Some(depends_on) = job["spec"].get_mut("dependsOn") {
            *depends_on = json!([previous]);
        }
        let id = |job: &Value| (job["metadata"]["namespace"].to_string(), name_of(job));
        let name = name_of(job);
        let mut number = 2;
        while !names.insert(id(job)) {
            job["metadata"]["name"] = format!("{name}-{number}").into();
            number += 1;
        }
        previous = job["metadata"]["name"].clone();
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

/// The parse error of a schedule, if it is invalid.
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
