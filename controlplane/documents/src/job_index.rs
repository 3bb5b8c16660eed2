//! The jobs of a configuration, indexed by name.
//!
//! Jobs from files are kept parsed. Applied jobs, of which there may be a million, are kept
//! compressed and parsed on demand.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::job_context::JobContext;
use crate::resources::{JobDifference, JobDocuments, duration, read_spec};
use crate::schedule::{
    Action, Delivery, Expression, Job, JobName, JobSpec, Schedule, jitter, zone,
};

/// The index of a job's kind in per-kind tables, such as worker capacity: 0 for commands, 1 for
/// HTTP requests.
pub fn kind(spec: &JobSpec) -> usize {
    match spec.action {
        Action::Command(_) => 0,
        Action::Http(_) => 1,
    }
}

/// All jobs of one configuration. Clones share them.
#[derive(Clone, Debug)]
pub struct Jobs(Source, Arc<JobContext>);

#[derive(Clone, Debug)]
enum Source {
    /// Parsed jobs in file order, with an index by name.
    Read(Arc<[Arc<JobSpec>]>, Arc<BTreeMap<JobName, usize>>),
    Stored(JobDocuments),
}

impl Default for Jobs {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl From<Vec<Arc<JobSpec>>> for Jobs {
    fn from(jobs: Vec<Arc<JobSpec>>) -> Self {
        let names = jobs.iter().enumerate().map(|(at, job)| (job.name.clone(), at)).collect();
        Self(Source::Read(jobs.into(), Arc::new(names)), Arc::default())
    }
}

impl From<JobDocuments> for Jobs {
    fn from(documents: JobDocuments) -> Self {
        Self(Source::Stored(documents), Arc::default())
    }
}

/// The fields of a job that determine when it is due.
#[derive(Clone, Debug)]
pub struct Outline<'a> {
    /// The schedule expression, if the job has one.
    pub schedule: Option<Cow<'a, str>>,
    /// The time zone of the schedule.
    pub zone: TimeZone,
    /// Whether the job's document suspends it.
    pub is_suspended: bool,
    /// Jitter added to each scheduled time.
    pub delay: SignedDuration,
    /// The kind of worker capacity that the job uses: 0 for commands, 1 for HTTP requests (see
    /// [`kind`]).
    pub kind: usize,
    /// Whether the job sets `noSuccessWithin`, which raises an alert if no run succeeds in that
    /// time.
    pub expects_success: bool,
    /// Whether the job has `delivery: atMostOnce`.
    pub is_at_most_once: bool,
}

/// The scheduling fields of a stored, already validated job document.
#[derive(Deserialize)]
struct StoredJob<'a> {
    #[serde(borrow)]
    spec: StoredSpec<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredSpec<'a> {
    #[serde(borrow)]
    schedule: Option<Cow<'a, str>>,
    #[serde(borrow)]
    time_zone: Option<Cow<'a, str>>,
    suspend: Option<bool>,
    #[serde(borrow)]
    jitter: Option<Cow<'a, str>>,
    http: Option<IgnoredAny>,
    no_success_within: Option<IgnoredAny>,
    #[serde(borrow)]
    delivery: Option<Cow<'a, str>>,
}

impl Outline<'_> {
    fn of_text(name: &str, text: &str) -> Option<Outline<'static>> {
        let StoredJob { spec } = serde_json::from_str(text).ok()?;
        let window = spec.jitter.and_then(|text| duration(&text)).map_or(0, |length| length.0);
        let window = SignedDuration::from_nanos(i64::try_from(window).unwrap_or(i64::MAX));
        Some(Outline {
            schedule: spec.schedule.map(|text| Cow::Owned(text.into_owned())),
            zone: spec.time_zone.map_or(Some(TimeZone::UTC), |name| zone(&name).ok())?,
            is_suspended: spec.suspend == Some(true),
            delay: jitter(name, window),
            kind: usize::from(spec.http.is_some()),
            expects_success: spec.no_success_within.is_some(),
            is_at_most_once: spec.delivery.is_some_and(|it| it == "atMostOnce"),
        })
    }

    /// Parses the schedule. `since` is the time from which the job has had this schedule.
    pub fn read(&self, name: &str, since: Timestamp) -> Option<Schedule> {
        let job = Job { name, zone: &self.zone, since };
        Expression::parse(self.schedule.as_ref()?, job).ok().map(|read| read.schedule)
    }
}

impl Jobs {
    /// Returns this job index with the given Secrets, pools and defaults attached.
    pub(crate) fn with_context(self, context: Arc<JobContext>) -> Self {
        Self(self.0, context)
    }

    /// The Secrets, pools and defaults of the same configuration.
    pub fn context(&self) -> &Arc<JobContext> {
        &self.1
    }

    /// Number of jobs.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Source::Read(jobs, _) => jobs.len(),
            Source::Stored(documents) => documents.len(),
        }
    }

    /// Whether there are no jobs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The spec of a job; `None` if it does not exist or this version cannot parse it.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Arc<JobSpec>> {
        match &self.0 {
            Source::Read(jobs, names) => names.get(name).map(|at| jobs[*at].clone()),
            Source::Stored(documents) => read_spec(name, &documents.text(name)?),
        }
    }

    /// Whether there is such a job.
    pub fn contains(&self, name: &str) -> bool {
        match &self.0 {
            Source::Read(_, names) => names.contains_key(name),
            Source::Stored(documents) => documents.contains(name),
        }
    }

    /// All job names, in unspecified order.
    pub fn names(&self) -> Box<dyn Iterator<Item = &str> + '_> {
        match &self.0 {
            Source::Read(jobs, _) => Box::new(jobs.iter().map(|job| &*job.name)),
            Source::Stored(documents) => Box::new(documents.names()),
        }
    }

    /// The job names that sort after `name`, in order.
    pub fn names_after<'a>(&'a self, name: &str) -> Box<dyn Iterator<Item = &'a str> + 'a> {
        match &self.0 {
            Source::Read(_, names) => {
                let after = (Bound::Excluded(name), Bound::Unbounded);
                Box::new(names.range::<str, _>(after).map(|(name, _)| &**name))
            }
            Source::Stored(documents) => Box::new(documents.names_after(name)),
        }
    }

    /// The specs of all jobs: in file order if they were loaded from files, or sorted by name if
    /// they were stored with `apply`.
    pub fn iter(&self) -> impl Iterator<Item = Arc<JobSpec>> {
        self.names().filter_map(|name| self.get(name))
    }

    /// The scheduling fields of a job. About ten times faster than [`Self::get`].
    pub fn outline(&self, name: &str) -> Option<Outline<'_>> {
        match &self.0 {
            Source::Read(jobs, names) => {
                let job = &jobs[*names.get(name)?];
                Some(Outline {
                    schedule: job.schedule.as_deref().map(Cow::Borrowed),
                    zone: job.zone.clone(),
                    is_suspended: job.suspended,
                    delay: job.policy.delay,
                    kind: kind(job),
                    expects_success: job.alerts.no_success_within.is_some(),
                    is_at_most_once: job.delivery == Delivery::AtMostOnce,
                })
            }
            Source::Stored(documents) => Outline::of_text(name, &documents.text(name)?),
        }
    }

    /// The jobs that depend on other jobs or that other jobs depend on, oldest first.
    pub fn in_graphs(&self) -> Vec<Arc<JobSpec>> {
        match &self.0 {
            Source::Read(jobs, _) if jobs.iter().all(|job| job.depends_on.is_empty()) => Vec::new(),
            Source::Read(jobs, _) => jobs.to_vec(),
            Source::Stored(documents) => {
                let mut found: HashMap<JobName, Arc<JobSpec>> = HashMap::new();
                let mut open: Vec<JobName> = documents.dependent().iter().cloned().collect();
                while let Some(name) = open.pop() {
                    if found.contains_key(&name) {
                        continue;
                    }
                    let Some(job) = self.get(&name) else { continue };
                    open.extend(job.depends_on.iter().cloned());
                    found.insert(name, job);
                }
                let age = |job: &Arc<JobSpec>| documents.get(&job.name).map(|it| it.created);
                let mut jobs: Vec<_> = found.into_values().collect();
                jobs.sort_by_cached_key(|job| (age(job), job.name.clone()));
                jobs
            }
        }
    }

    /// Calls `see` for each job that was added, changed or removed since `before`.
    pub fn compare<'a>(&'a self, before: &'a Self, mut see: impl FnMut(&'a str, JobDifference)) {
        if let (Source::Stored(now), Source::Stored(before)) = (&self.0, &before.0) {
            return now.compare(before, see);
        }
        let is_same = |name: &str| match (&self.0, &before.0) {
            (Source::Read(jobs, names), Source::Read(others, known)) => names
                .get(name)
                .zip(known.get(name))
                .is_some_and(|(at, other)| Arc::ptr_eq(&jobs[*at], &others[*other])),
            _ => false,
        };
        self.names().filter(|name| !is_same(name)).for_each(|it| see(it, JobDifference::Changed));
        let gone = before.names().filter(|name| !self.contains(name));
        gone.for_each(|name| see(name, JobDifference::Removed));
    }
}
