//! Measures a node's CPU time for each step of changing one route among many, as median and
//! maximum.
//!
//! `cargo run --release -p controlplane --example change_cost [-- ROUTES]` (10,000 by default).

#![forbid(unsafe_code)]

use std::hint::black_box;
use std::time::Duration;

use controlplane::Compiler;
use controlplane::configuration::plan::plan_apply;
use controlplane::configuration::{Change, ConfigState};
use controlplane::resources::SourceText;
use rustix::time::{ClockId, clock_gettime};

const CHANGES: usize = 101;

/// Measured durations of one step.
#[derive(Default)]
struct Step(Vec<Duration>);

/// Returns the CPU time of this process, which is independent of machine load.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Step {
    fn time<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let began = cpu_time();
        let done = work();
        self.0.push(cpu_time() - began);
        done
    }

    fn report(mut self, what: &str) {
        self.0.sort_unstable();
        let [median, longest] = [self.0.len() / 2, self.0.len() - 1].map(|at| self.0[at]);
        println!("{what:40} {median:9.2?} {longest:9.2?}");
    }
}

fn route(n: usize, to: &str) -> String {
    format!(
        "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r{n}}}\n\
         spec:\n  hostnames: [h{n}.test]\n  rules: [{{{to}}}]\n"
    )
}

fn change(compiler: &Compiler, state: &ConfigState, text: String) -> Change {
    let sources = [SourceText { name: "a.yaml".into(), text }];
    let documents = plan_apply(compiler, state, &sources).expect("right documents").changes;
    let (by, from, what) = Default::default();
    Change { base: state.revision(), id: 0, at_ms: 0, by, from, what, documents }
}

fn main() {
    let routes = std::env::args().nth(1).map_or(10_000, |n| n.parse().expect("a number"));
    let mut text =
        "apiVersion: v1\nkind: Service\nmetadata: {name: one}\nspec: {ports: [{port: 80}]}\n"
            .to_owned();
    text.extend((0..routes).map(|n| route(n, "backendRefs: [{name: one, port: 80}]")));
    // One compiler for the node that receives the change, and one for another node.
    let compilers = [Compiler::default(), Compiler::default()];
    let mut state = ConfigState::default();
    state.write(change(&compilers[0], &state, text)).expect("the first");
    for compiler in &compilers {
        compiler.load_state(&state, 1).expect("right documents");
    }
    let [mut checked, mut written, mut taken, mut compiled] = [const { Step(Vec::new()) }; 4];
    for n in 0..CHANGES {
        let to = format!("to{n}.test");
        let to =
            format!("filters: [{{type: RequestRedirect, requestRedirect: {{hostname: {to}}}}}]");
        let change = checked.time(|| change(&compilers[0], &state, route(n * 97 % routes, &to)));
        // Each node receives the change as JSON.
        let sent = serde_json::to_vec(&change).expect("JSON");
        let before = state.clone();
        written.time(|| {
            let change = serde_json::from_slice(&sent).expect("a change");
            state.write(change).expect("the next one");
        });
        let loaded = taken.time(|| compilers[0].load_state(&state, 2));
        drop(black_box(loaded));
        let loaded = compiled.time(|| compilers[1].load_state(&state, 2));
        drop(black_box(loaded));
        drop(before);
    }
    println!("one change among {routes} routes              median    longest");
    checked.report("checked by the node that is asked");
    written.report("written by each node");
    taken.report("taken over by the node that is asked");
    compiled.report("compiled by each other node");
}
