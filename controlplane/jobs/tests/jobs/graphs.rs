//! Job graphs: cycles are rejected, and a graph run ends with an outcome for every job.

use std::collections::HashMap;

use documents::schedule::{Dag, DagError, DagRun, Node, NodeId, Outcome, TriggerRule};
use fastrand::Rng;

/// Builds a graph from semicolon-separated `name: dependency dependency` entries.
fn dag(jobs: &str) -> Result<Dag, DagError> {
    let jobs: Vec<(&str, Vec<&str>)> = jobs
        .split(';')
        .map(|job| job.split_once(':').expect("a colon"))
        .map(|(name, depends_on)| (name.trim(), depends_on.split_whitespace().collect()))
        .collect();
    let nodes: Vec<_> = jobs
        .iter()
        .map(|(name, depends_on)| Node { name, depends_on, rule: TriggerRule::AllSuccess })
        .collect();
    Dag::new(&nodes)
}

#[track_caller]
fn refused(jobs: &str, expect: &str) {
    assert_eq!(dag(jobs).expect_err(jobs).to_string(), expect);
}

#[test]
fn a_cycle_is_refused_with_its_path() {
    refused("a: a", "jobs depend on each other in a loop: a -> a");
    refused("a: b; b: a", "jobs depend on each other in a loop: a -> b -> a");
    // The reported path excludes jobs upstream and downstream of the cycle.
    refused(
        "start:; a: start c; b: a; c: b; end: c; after: end",
        "jobs depend on each other in a loop: a -> c -> b -> a",
    );
}

#[test]
fn duplicate_and_unknown_names_are_rejected() {
    refused("a:; b: a; a:", "there are two jobs named a");
    refused(
        "extract:; load: extrct",
        "load depends on extrct, which there is not; did you mean extract?",
    );
    refused("a: nothing-like-it", "a depends on nothing-like-it, which there is not");
}

#[test]
fn a_failure_ends_its_dependents() {
    let dag = dag("extract:; load: extract; report: load; clean:").expect("a graph");
    let (mut run, starts) = DagRun::new(&dag);
    assert_eq!(starts, [NodeId(0), NodeId(3)]);
    assert_eq!(run.end(NodeId(2), Outcome::Success), [], "it was not running");
    assert_eq!(run.end(NodeId(0), Outcome::Failed), []);
    assert_eq!(run.outcome(NodeId(2)), Some(Outcome::UpstreamFailed));
    assert!(!run.is_done());
    run.end(NodeId(3), Outcome::Success);
    assert!(run.is_done());
}

/// A chain this long would overflow the stack with recursion, and be too slow with a quadratic
/// search.
#[test]
#[ignore = "ci: slow"]
fn a_chain_of_a_hundred_thousand_jobs() {
    let names: Vec<String> = (0..100_000).map(|n| format!("job-{n}")).collect();
    let before: Vec<[&str; 1]> = names.iter().map(|name| [name.as_str()]).collect();
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for (n, name) in names.iter().enumerate() {
        let depends_on: &[&str] = if n == 0 { &[] } else { &before[n - 1] };
        nodes.push(Node { name, depends_on, rule: TriggerRule::AllSuccess });
    }
    let dag = Dag::new(&nodes).expect("a graph");
    let (mut run, _) = DagRun::new(&dag);
    run.end(NodeId(0), Outcome::Failed);
    assert!(run.is_done());
    nodes[0].depends_on = &before[99_999];
    let Err(DagError::Cycle(path)) = Dag::new(&nodes) else { panic!("a cycle") };
    assert_eq!(path.len(), 100_001);
}

/// Random graphs, some acyclic by construction and some with arbitrary edges.
#[test]
fn a_graph_is_refused_or_runs_to_its_end() {
    let mut rng = Rng::with_seed(7);
    let (mut refused, mut ran) = (0, 0);
    for _ in 0..5_000 {
        let names: Vec<String> = (0..rng.usize(1..9)).map(|n| n.to_string()).collect();
        let any = rng.u8(..3) == 0;
        let edges: Vec<Vec<&str>> = (0..names.len())
            .map(|n| {
                let to = if any { names.len() } else { n };
                (0..to).filter(|_| rng.u8(..3) == 0).map(|up| names[up].as_str()).collect()
            })
            .collect();
        let rules: Vec<_> = TriggerRule::all().collect();
        let nodes: Vec<_> = names
            .iter()
            .zip(&edges)
            .map(|(name, depends_on)| Node {
                name,
                depends_on,
                rule: rules[rng.usize(..rules.len())],
            })
            .collect();
        match Dag::new(&nodes) {
            Ok(dag) => {
                run_to_the_end(&dag, &nodes, &mut rng);
                ran += 1;
            }
            Err(DagError::Cycle(path)) => {
                assert!(any && path.len() > 1 && path.first() == path.last());
                let depends_on: HashMap<_, _> = names.iter().zip(&edges).collect();
                for pair in path.windows(2) {
                    assert!(depends_on[&pair[0]].contains(&pair[1].as_str()), "{path:?}");
                }
                refused += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(refused > 500 && ran > 3_000, "{refused} {ran}");
}

fn run_to_the_end(dag: &Dag, nodes: &[Node<'_>], rng: &mut Rng) {
    let (mut run, mut running) = DagRun::new(dag);
    let mut started = running.len();
    while !running.is_empty() {
        let job = running.swap_remove(rng.usize(..running.len()));
        let outcome = if rng.bool() { Outcome::Success } else { Outcome::Failed };
        let starts = run.end(job, outcome);
        assert!(run.end(job, outcome).is_empty(), "it ends once");
        started += starts.len();
        running.extend(starts);
    }
    assert!(run.is_done() && started <= nodes.len(), "each has an outcome, and ran once at most");
}
