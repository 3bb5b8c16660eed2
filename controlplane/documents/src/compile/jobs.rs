//! Validates job dependencies: each exists, there is no cycle, and each graph has one scheduled
//! root.

use std::collections::HashMap;
use std::sync::Arc;

use crate::resources::model::{Id, JobReference, Model, ScheduledJob};
use crate::resources::{Diagnostic, DocumentIndex, job_name};
use crate::schedule::{Dag, DagError, JobSpec, Node};

/// Returns the specs of all jobs, and reports invalid dependencies.
pub(crate) fn resolve(
    model: &Model,
    partial: &Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> Vec<Arc<JobSpec>> {
    let before = faults.len();
    for job in model.jobs.iter().chain(&partial.jobs) {
        for JobReference { field, name: on } in job.references() {
            let id = Id { namespace: job.id.namespace.clone(), name: on.value.clone() };
            if !known.has("ScheduledJob", &id) {
                let hint = known.hint("ScheduledJob", &id);
                let text = format!("{field}: there is no ScheduledJob {id}{hint}");
                faults.push(Diagnostic::new(&on.location, text));
            }
        }
    }
    let specs: Vec<_> = model.jobs.iter().filter_map(|job| job.spec.clone()).collect();
    let has_order = model.jobs.iter().any(|job| job.references().next().is_some());
    // The graph can be checked only if it is complete.
    if has_order && faults.len() == before && partial.jobs.is_empty() {
        check_order(model, &specs, faults);
    }
    specs
}

/// The jobs that must end before a job starts, in its own graph or in others.
fn earlier_jobs(spec: &JobSpec) -> impl Iterator<Item = &str> {
    let awaited = spec.pipeline.wait_for.iter().flat_map(|wait_for| &wait_for.jobs);
    spec.depends_on.iter().chain(awaited).map(|name| &**name)
}

fn check_order(model: &Model, specs: &[Arc<JobSpec>], faults: &mut Vec<Diagnostic>) {
    let names: Vec<Vec<&str>> = specs.iter().map(|spec| earlier_jobs(spec).collect()).collect();
    let nodes = specs.iter().zip(&names);
    let nodes: Vec<_> = nodes
        .map(|(spec, depends_on)| Node { name: &spec.name, depends_on, rule: spec.rule })
        .collect();
    let place = |name: &str| {
        let is_it = |job: &&Arc<ScheduledJob>| *job_name(&job.id.namespace, &job.id.name) == *name;
        model.jobs.iter().find(is_it).and_then(|job| job.references().next())
    };
    if let Err(error) = Dag::new(&nodes) {
        if let DagError::Cycle(path) = &error
            && let Some(on) = path.first().and_then(|first| place(first))
        {
            faults.push(Diagnostic::new(&on.name.location, format!("{}: {error}", on.field)));
        }
        return;
    }
    let mut followers: HashMap<&str, Vec<&JobSpec>> = HashMap::new();
    for spec in specs {
        spec.depends_on.iter().for_each(|on| followers.entry(on).or_default().push(spec));
    }
    // Walk from each root. A job reachable from two roots would have two schedules.
    let firsts = specs.iter().filter(|spec| spec.depends_on.is_empty());
    let mut open: Vec<(&str, &str)> = firsts.map(|spec| (&*spec.name, &*spec.name)).collect();
    let mut first_of: HashMap<&str, &str> = HashMap::new();
    while let Some((job, first)) = open.pop() {
        match first_of.insert(job, first) {
            None => {
                let next = followers.get(job).into_iter().flatten();
                open.extend(next.map(|spec| (&*spec.name, first)));
            }
            Some(other) if other == first => {}
            Some(other) => {
                let Some(JobReference { name: on, .. }) = place(job) else { continue };
                let text = format!(
                    "spec.dependsOn: {job} follows {first} and {other}, each with a schedule of its \
                     own; expected one first job, which the others depend on"
                );
                faults.push(Diagnostic::new(&on.location, text));
            }
        }
    }
}
