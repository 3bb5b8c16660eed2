//! Incremental compilation after random changes gives the same result, byte for byte, as compiling
//! from scratch.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use documents::configuration::plan::{plan_apply, plan_delete};
use documents::configuration::{Change, ConfigState};
use documents::resources::SourceText;
use documents::{Compiler, Loaded, Sources, load};
use fastrand::Rng;
use routing::config::RuleId;

/// Renders the parts of a loaded configuration other than its routing tables.
fn render_diagnostics(loaded: &Loaded) -> String {
    let Loaded { example, keyspace, jobs, summary, warnings, certificates, backend_tls, .. } =
        loaded;
    let listed: Vec<_> = loaded.listed.iter().map(|it| (&it.source, it.document())).collect();
    format!(
        "{example:?} {keyspace:?} {jobs:?} {summary} {warnings:?} {certificates:?} {backend_tls:?} {listed:?}"
    )
}

#[track_caller]
fn check_same(kept: &Loaded, whole: &Loaded) {
    assert_eq!(render_diagnostics(kept), render_diagnostics(whole));
    assert!(kept.config.as_bytes() == whole.config.as_bytes(), "the same tables");
}

fn service(n: usize, port: usize, more: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: s{n}{more}}}\nspec: {{ports: [{{port: {port}}}]}}\n"
    )
}

fn policy(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
    )
}

/// Generates a random document. Names come from a small set so that changes collide, and some
/// documents are invalid or have dangling references.
fn document(rng: &mut Rng) -> String {
    let (n, m, port) = (rng.usize(..5), rng.usize(..5), 80 + rng.usize(..2));
    let target =
        format!("targetRefs: [{{group: gateway.networking.k8s.io, kind: HTTPRoute, name: r{n}}}]");
    match rng.u8(..16) {
        0..=5 => {
            let hosts = ["[a.test]", "['*.test', B.test]", "[]", "[x.a.test, a.test]"];
            let paths = ["/", "/a", "/a/b/", "/a%62"];
            let more = ["", ", method: GET", ", headers: [{name: X-A, value: b}]"];
            let parent = ["", "parentRefs: [{name: web}], "][usize::from(rng.u8(..4) == 0)];
            format!(
                "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r{n}}}\n\
                 spec: {{{parent}hostnames: {}, rules: [{{name: one, matches: [{{path: {{value: {}}}{}}}], \
                 backendRefs: [{{name: s{m}, port: {port}}}]}}]}}\n",
                rng.choice(hosts).unwrap_or_default(),
                rng.choice(paths).unwrap_or_default(),
                rng.choice(more).unwrap_or_default(),
            )
        }
        6..=8 => service(n, port, ""),
        9 => service(n, port, ", annotations: {corelane.dev/balance: round-robin}"),
        10 => format!(
            "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: e{n}, labels: {{kubernetes.io/service-name: s{m}}}}}\n\
             addressType: IPv4\nendpoints: [{{addresses: [10.0.0.{n}]}}]\nports: [{{port: {port}00}}]\n"
        ),
        11 => format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: web}}\n\
             spec: {{listeners: [{{name: a, port: 80{n}0, protocol: HTTP}}]}}\n"
        ),
        12 => policy(
            "RateLimitPolicy",
            &format!("l{n}"),
            &format!("{target}, limits: [{{name: l{m}, rate: {port}}}]"),
        ),
        13 => policy("AccessPolicy", &format!("a{n}"), &format!("{target}, defaultAction: Allow")),
        14 => {
            policy("ScheduledJob", &format!("j{n}"), "schedule: '@daily', http: {url: 'http://a/'}")
        }
        _ => policy("Keyspace", "default", &format!("maxmemory: {port}mb")),
    }
}

/// Round-trips a change through JSON, as replication to other nodes does.
fn sent(change: &Change) -> Change {
    let text = serde_json::to_string(change).expect("JSON");
    serde_json::from_str(&text).expect("a change")
}

#[test]
#[ignore = "all: slow"]
fn stored_documents_recompile_like_a_full_compile() {
    let (mut written, mut refused) = (0, 0);
    for seed in 0..40 {
        let rng = &mut Rng::with_seed(seed);
        // One compiler is on the node that writes the changes, and the other on a node that
        // receives them.
        let (here, there) = (Compiler::default(), Compiler::default());
        let mut states = [ConfigState::default(), ConfigState::default()];
        for step in 0..60 {
            let text: String = (0..=rng.usize(..3)).map(|_| document(rng) + "---\n").collect();
            let sources = [SourceText { name: "a.yaml".into(), text }];
            let keys: Vec<_> = states[0].documents().keys().collect();
            let gone = rng.choice(keys).filter(|_| rng.u8(..6) == 0);
            let plan = |compiler: &Compiler| match &gone {
                Some(key) => plan_delete(compiler, &states[0], key),
                None => plan_apply(compiler, &states[0], &sources),
            };
            let (planned, whole) = (plan(&here), plan(&Compiler::default()));
            assert_eq!(format!("{planned:?}"), format!("{whole:?}"), "seed {seed}, step {step}");
            let Ok(planned) = planned else {
                refused += 1;
                continue;
            };
            let change = Change {
                base: states[0].revision(),
                id: 0,
                at_ms: 0,
                by: String::new(),
                from: String::new(),
                what: String::new(),
                documents: planned.changes,
            };
            states[1].write(sent(&change)).expect("the next one");
            states[0].write(change).expect("the next one");
            written += 1;
            let anew = serde_json::to_string(&states[0]).expect("JSON");
            let anew: ConfigState = serde_json::from_str(&anew).expect("a state");
            let whole = Compiler::default().load_state(&anew, step).expect("it was checked");
            for (compiler, state) in [&here, &there].into_iter().zip(&states) {
                check_same(&compiler.load_state(state, step).expect("it was checked"), &whole);
            }
        }
    }
    assert!(written > 300 && refused > 300, "{written} were right, and {refused} wrong");
}

struct Folder(PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
#[ignore = "all: slow"]
fn files_recompile_like_a_full_compile() {
    let dir = std::env::temp_dir().join(format!("corelane-recompile-{}", std::process::id()));
    let dir = Folder(dir);
    std::fs::create_dir_all(&dir.0).expect("a folder");
    let (mut right, mut wrong) = (0, 0);
    for seed in 0..40 {
        let rng = &mut Rng::with_seed(seed);
        let compiler = Compiler::default();
        let mut documents: BTreeMap<usize, String> = BTreeMap::new();
        let mut last_right = documents.clone();
        for step in 0..40 {
            let at = rng.usize(..12);
            match rng.u8(..4) {
                0 => drop(documents.remove(&at)),
                _ => drop(documents.insert(at, document(rng))),
            }
            let mut texts = [String::new(), String::new()];
            for (n, text) in &documents {
                let begin = ["---\n", "--- # a comment\n", "---\r\n"][n % 3];
                write!(texts[n % 2], "{begin}{text}").expect("written");
            }
            texts[1] += ["", "...\n", "--- [\n", "%YAML 1.2\n---\n"]
                [usize::from(rng.u8(..20)).min(3) * usize::from(rng.u8(..5) == 0)];
            for (n, text) in texts.iter().enumerate() {
                std::fs::write(dir.0.join(format!("{n}.yaml")), text).expect("write");
            }
            let sources = Sources { paths: vec![dir.0.clone()], ..Sources::default() };
            match (compiler.load(&sources, step), load(&sources, step)) {
                (Ok(kept), Ok(whole)) => {
                    check_same(&kept, &whole);
                    last_right.clone_from(&documents);
                    right += 1;
                }
                (kept, whole) => {
                    let error = |loaded: Result<Loaded, _>| format!("{:?}", loaded.err());
                    assert_eq!(error(kept), error(whole), "seed {seed}, step {step}");
                    documents.clone_from(&last_right);
                    wrong += 1;
                }
            }
        }
    }
    assert!(right > 100 && wrong > 100, "{right} were right, and {wrong} wrong");
}

/// A stored AccessPolicy takes effect both with a compiler that has cached an earlier configuration
/// and with a new one.
#[test]
fn stored_access_policies_take_effect() {
    let route = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: r}\nspec: {}\n";
    let text = format!("{route}---\n{}", policy("AccessPolicy", "a", "defaultAction: Deny"));
    let compiler = Compiler::default();
    let mut state = ConfigState::default();
    let sources = [SourceText { name: "a.yaml".into(), text }];
    let planned = plan_apply(&compiler, &state, &sources).expect("right documents");
    let (by, from, what) = (String::new(), String::new(), String::new());
    let documents = planned.changes;
    state.write(Change { base: 0, id: 0, at_ms: 0, by, from, what, documents }).expect("the first");
    for compiler in [compiler, Compiler::default()] {
        let loaded = compiler.load_state(&state, 1).expect("right documents");
        let filters = loaded.config.rule(RuleId(0)).filters().expect("the policy");
        assert_eq!(filters.access.len(), 1);
    }
}
