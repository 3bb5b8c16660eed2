//! Job search and dependency graph queries. The size of a response does not grow with the number of
//! jobs.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use documents::job_index::Jobs;
use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;

use super::job_state::{JobState, lock};
use super::scheduler::{JobOrder, JobSearch};
use super::{JobError, JobQueries, JobService, JobStatus, RunFilter, RunStatus};

/// Maximum number of steps in a graph response. The steps nearest to the job are kept.
const MAX_STEPS: usize = 200;
/// Maximum number of listed runs of one step. A job with items has several.
const MAX_STEP_RUNS: usize = 100;
/// Maximum number of concurrent queries to a remote scheduler. Each takes a connection.
const PARALLEL_QUERIES: usize = 10;
/// Time after which a search with a filter or a sort returns the jobs that it has found.
const SEARCH_TIME: Duration = Duration::from_millis(500);

/// Response of `GET /api/v1/jobs/search`.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct JobPage {
    /// Why this response may be outdated.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<String>,
    /// The number of jobs that match.
    total: usize,
    /// Whether a search with `only` or `sort` has stopped before the last job. `total` then counts
    /// only the matches so far.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    /// The value of `after` that continues a partial search.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<String>,
    /// The jobs on the page.
    jobs: Vec<JobStatus>,
}

/// Response of `GET /api/v1/jobs/graph`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct JobGraph {
    /// The job, and all jobs that are connected to it by `dependsOn`.
    steps: Vec<Step>,
    /// Whether the graph has further steps.
    truncated: bool,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Step {
    name: String,
    depends_on: Vec<String>,
    /// The step's runs in the requested run of the graph.
    runs: Vec<RunStatus>,
}

/// The adjacency list of the job graphs: each job's dependencies and dependents.
type Neighbours = HashMap<String, Vec<String>>;

/// The admin port's handle for browsing jobs.
pub struct JobBrowser {
    state: Arc<JobState>,
    queries: JobQueries,
    /// The dependency edges of all job graphs, with the configuration revision that they belong to.
    neighbours: Mutex<Option<(u64, Arc<Neighbours>)>>,
}

impl JobService {
    /// Up to `count` jobs with failed runs, if this node is the scheduler, ordered by oldest last
    /// success.
    pub fn jobs_with_failures(&self, count: usize) -> Vec<String> {
        let mut failed: Vec<_> =
            self.results().into_iter().filter(|it| it.1.failures > 0).collect();
        failed.sort_by_key(|(_, result)| result.last_success);
        failed.into_iter().take(count).map(|(name, _)| name.to_string()).collect()
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JobError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| JobError::unavailable(error.to_string()))
}

impl JobBrowser {
    /// Creates a browser for the jobs of this service.
    pub fn new(jobs: &JobService) -> Self {
        let (state, queries) = (jobs.shared.clone(), JobQueries::new(jobs));
        Self { state, queries, neighbours: Mutex::default() }
    }

    /// A page of the jobs that match a search.
    pub async fn search(&self, search: JobSearch) -> Result<JobPage, JobError> {
        if search.condition.is_some() || search.order != JobOrder::Name || search.after.is_some() {
            return self.search_in_steps(search).await;
        }
        let JobSearch { text, offset, limit, .. } = search;
        let jobs = self.state.documents().jobs;
        if text.is_empty() {
            // Consecutive jobs need only one query.
            let total = jobs.len();
            let previous = move || jobs.names_after("").take(offset).last().map(str::to_owned);
            let jobs = self.queries.job_page(blocking(previous).await?, limit).await?;
            return Ok(self.page(total, jobs));
        }
        let (names, total) = blocking(move || {
            let mut matches = jobs.names_after("").filter(|name| name.contains(&text));
            let skipped = matches.by_ref().take(offset).count();
            let names: Vec<_> = matches.by_ref().take(limit).map(str::to_owned).collect();
            let total = skipped + names.len() + matches.count();
            (names, total)
        })
        .await?;
        Ok(JobPage { total, ..self.by_names(&names).await? })
    }

    /// Runs steps of a search on the scheduler until it has a match beyond the page, has examined
    /// all jobs, or has used up [`SEARCH_TIME`].
    async fn search_in_steps(&self, mut search: JobSearch) -> Result<JobPage, JobError> {
        let deadline = Instant::now() + SEARCH_TIME;
        let (page_end, mut page) = (search.offset.saturating_add(search.limit), JobPage::default());
        loop {
            let step = self.queries.search(search.clone()).await?;
            search.offset = search.offset.saturating_sub(step.total);
            search.limit = search.limit.saturating_sub(step.jobs.len());
            search.after = step.next;
            page.total += step.total;
            page.jobs.extend(step.jobs);
            if search.after.is_none() || page.total > page_end || Instant::now() >= deadline {
                let next = search.after.map(|cursor| cursor.to_string());
                let (stale, partial) = (self.queries.staleness(), step.is_partial);
                return Ok(JobPage { stale, partial, next, ..page });
            }
        }
    }

    fn page(&self, total: usize, jobs: Vec<JobStatus>) -> JobPage {
        JobPage { stale: self.queries.staleness(), total, jobs, ..JobPage::default() }
    }

    /// The jobs with these names. Unknown names are skipped.
    pub async fn by_names(&self, names: &[String]) -> Result<JobPage, JobError> {
        let mut jobs = Vec::new();
        for names in names.chunks(PARALLEL_QUERIES) {
            for found in join_all(names.iter().map(|name| self.queries.one_job(name))).await {
                jobs.extend(empty_if_deleted(found)?);
            }
        }
        Ok(self.page(jobs.len(), jobs))
    }

    /// Returns a job's dependency graph with the step runs of `run`, or of the job's latest run by
    /// default.
    pub async fn graph(
        self: &Arc<Self>,
        job: &str,
        run: Option<u64>,
    ) -> Result<JobGraph, JobError> {
        let job = job.strip_prefix("default/").unwrap_or(job).to_owned();
        let own = RunFilter { job: Some(job.clone()), run, limit: 1, ..RunFilter::default() };
        let selected = self.queries.run_page(own).await?.runs.first().map(|run| run.run);
        let browser = self.clone();
        let mut graph = blocking(move || browser.steps(job)).await?;
        if selected.is_none() {
            return Ok(graph);
        }
        // By step, since a busy cluster has many other runs between those of one graph.
        let runs_of = |step: &Step| {
            let (job, limit) = (Some(step.name.clone()), MAX_STEP_RUNS);
            self.queries.run_page(RunFilter { job, graph: selected, limit, ..RunFilter::default() })
        };
        for steps in graph.steps.chunks_mut(PARALLEL_QUERIES) {
            let pages = join_all(steps.iter().map(runs_of)).await;
            for (step, page) in steps.iter_mut().zip(pages) {
                step.runs = empty_if_deleted(page.map(|page| page.runs))?;
            }
        }
        Ok(graph)
    }

    fn steps(&self, job: String) -> JobGraph {
        let documents = self.state.documents();
        let neighbours = {
            let mut cached = lock(&self.neighbours);
            // Jobs from files have no revision.
            cached.take_if(|(revision, _)| *revision != documents.revision || *revision == 0);
            let build = || (documents.revision, Arc::new(neighbours(&documents.jobs)));
            cached.get_or_insert_with(build).1.clone()
        };
        let mut names = connected(&neighbours, job);
        let truncated = names.len() > MAX_STEPS;
        names.truncate(MAX_STEPS);
        names.sort();
        let step = |name: String| {
            let spec = documents.jobs.get(&name)?;
            let depends_on = spec.depends_on.iter().map(ToString::to_string).collect();
            Some(Step { name, depends_on, runs: Vec::new() })
        };
        JobGraph { steps: names.into_iter().filter_map(step).collect(), truncated }
    }
}

fn empty_if_deleted<T>(found: Result<Vec<T>, JobError>) -> Result<Vec<T>, JobError> {
    match found {
        Err(JobError { status: 404, .. }) => Ok(Vec::new()),
        found => found,
    }
}

fn neighbours(jobs: &Jobs) -> Neighbours {
    let mut neighbours = Neighbours::new();
    for job in jobs.in_graphs() {
        for parent in &job.depends_on {
            neighbours.entry(job.name.to_string()).or_default().push(parent.to_string());
            neighbours.entry(parent.to_string()).or_default().push(job.name.to_string());
        }
    }
    neighbours
}

/// Returns the jobs connected to `job`, nearest first. Stops after [`MAX_STEPS`] + 1 jobs.
fn connected(neighbours: &Neighbours, job: String) -> Vec<String> {
    let (mut seen, mut found) = (HashSet::from([job.clone()]), vec![job]);
    let mut next = 0;
    while let Some(name) = found.get(next).filter(|_| found.len() <= MAX_STEPS) {
        let new =
            neighbours.get(name).into_iter().flatten().filter(|it| seen.insert((*it).clone()));
        let new: Vec<_> = new.take(MAX_STEPS + 1 - found.len()).cloned().collect();
        found.extend(new);
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use documents::load_text;

    #[test]
    fn a_graph_has_the_nearest_connected_jobs() {
        let job = |name: &str, trigger: &str| {
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
                 spec: {{{trigger}, http: {{url: 'http://a/'}}}}\n"
            )
        };
        let mut text = job("s0", "schedule: '@yearly'") + &job("alone", "schedule: '@yearly'");
        text.extend((1..300).map(|n| job(&format!("s{n}"), &format!("dependsOn: [s{}]", n - 1))));
        let links = neighbours(&load_text("a.yaml", &text, 1).expect("jobs").jobs);
        assert_eq!(connected(&links, "alone".into()), ["alone"]);
        let chain = connected(&links, "s1".into());
        assert_eq!(
            (&chain[..4], chain.len()),
            (&["s1", "s0", "s2", "s3"].map(String::from)[..], 201)
        );
    }
}
