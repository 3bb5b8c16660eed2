//! Golden tests of manifests: the errors of invalid ones, and the compiled configuration of valid
//! ones. `CORELANE_UPDATE=1` regenerates the expected files.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use documents::resources::Diagnostic;
use documents::{Loaded, load_text};
use routing::config::{BackendId, LimitId, RuleId};

fn manifests(dir: &str) -> Vec<PathBuf> {
    let dir = Path::new("tests/manifests").join(dir);
    let entries = fs::read_dir(dir).expect("a folder").map(|entry| entry.expect("an entry").path());
    let mut paths: Vec<_> =
        entries.filter(|path| path.extension().is_some_and(|ext| ext != "expected")).collect();
    paths.sort();
    paths
}

/// Compares `seen` with the `.expected` file next to `path`, and adds a mismatch to `wrong`.
fn check(path: &Path, seen: &str, wrong: &mut Vec<String>) {
    let beside = path.with_added_extension("expected");
    if std::env::var_os("CORELANE_UPDATE").is_some() {
        fs::write(&beside, seen).expect("write");
    }
    let expected = fs::read_to_string(&beside).unwrap_or_default();
    if expected != seen {
        wrong.push(format!("{}:\n{seen}\nexpected:\n{expected}", path.display()));
    }
}

fn read(path: &Path) -> (String, String) {
    let name = path.file_name().expect("a name").to_string_lossy().into_owned();
    (name, fs::read_to_string(path).expect("a file"))
}

/// Renders a loaded configuration as text, through its public accessors.
fn render_diagnostics(loaded: &Loaded) -> String {
    let config = &loaded.config;
    let mut text = format!("{}\n{:?}\n", loaded.summary, loaded.keyspace);
    for warning in &loaded.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    for job in loaded.jobs.iter() {
        let _ = writeln!(text, "{job:?}");
    }
    for (port, number) in config.ports() {
        let _ = writeln!(text, "{port:?} {number:?} {:?}", config.protocol(port));
    }
    for rule in (0..config.rules()).map(RuleId) {
        let view = config.rule(rule);
        let _ = writeln!(text, "{rule:?} {}/{} {:?}", view.route(), view.name(), view.timeouts());
        let limits: Vec<_> = view.limits().map(|limit| config.limit(limit).name()).collect();
        let backends: Vec<_> = view.backends().collect();
        let _ = writeln!(text, "  backends {backends:?} limits {limits:?}");
    }
    for backend in (0..config.backends()).map(BackendId) {
        let view = config.backend(backend);
        let endpoints: Vec<_> = view.endpoints().map(|at| config.endpoint(at)).collect();
        let _ = writeln!(text, "{backend:?} {} {:?} {endpoints:?}", view.name(), view.balance());
    }
    for limit in (0..config.limits()).map(LimitId) {
        let view = config.limit(limit);
        let keys: Vec<_> = view.keys().collect();
        let (tokens, period, burst, cost) =
            (view.tokens(), view.period(), view.burst(), view.cost());
        let _ =
            writeln!(text, "{limit:?} {} {tokens} {period:?} {burst} {cost} {keys:?}", view.name());
    }
    text
}

#[test]
fn invalid_documents_report_all_their_errors() {
    let mut wrong = Vec::new();
    let paths = manifests("bad");
    assert!(paths.len() >= 13, "they are there");
    for path in paths {
        let (name, text) = read(&path);
        let faults = load_text(&name, &text, 1).expect_err(&name);
        assert!(!faults.is_empty(), "{name}: an error says what is wrong");
        let lines: Vec<_> = faults.iter().map(|fault| format!("{fault}\n")).collect();
        check(&path, &lines.concat(), &mut wrong);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn valid_documents_compile() {
    let mut wrong = Vec::new();
    for path in manifests("good") {
        let (name, text) = read(&path);
        let loaded =
            load_text(&name, &text, 1).unwrap_or_else(|faults| panic!("{name}: {faults:?}"));
        let again = load_text(&name, &text, 1).expect("as before");
        assert!(loaded.config.as_bytes() == again.config.as_bytes(), "{name}: the same bytes");
        check(&path, &render_diagnostics(&loaded), &mut wrong);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Computing suggestions for every dangling reference would take quadratic time.
#[test]
#[ignore = "all: slow"]
fn only_the_first_dangling_references_get_suggestions() {
    let mut text = "apiVersion: v1\nkind: Service\nmetadata: {name: shop}\n\
        spec: {ports: [{port: 80}]}\n"
        .to_owned();
    for n in 0..10_000 {
        let _ = write!(
            text,
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\n\
             metadata: {{name: r{n}}}\nspec: {{rules: [{{backendRefs: [{{name: shp, port: 80}}]}}]}}\n"
        );
    }
    let faults = load_text("a.yaml", &text, 1).expect_err("no such Service");
    assert_eq!(faults.len(), 10_000);
    let suggesting = |fault: &&Diagnostic| fault.text.ends_with("did you mean shop?");
    assert!(suggesting(&&faults[0]), "{}", faults[0]);
    assert_eq!(faults.iter().filter(suggesting).count(), 10);
}

/// Truncating a valid file at any offset never panics, and every error points into the file.
#[test]
#[ignore = "all: slow"]
fn a_truncated_file_loads_or_has_located_errors() {
    for path in manifests("good") {
        let (name, text) = read(&path);
        let lines = u32::try_from(text.lines().count()).expect("few") + 1;
        for end in (0..text.len()).filter(|end| text.is_char_boundary(*end)) {
            for fault in load_text(&name, &text[..end], 1).err().unwrap_or_default() {
                assert!((1..=lines).contains(&fault.location.line), "{end}: {fault}");
            }
        }
    }
}

/// Loads a document that must have exactly one error, and returns it.
#[track_caller]
fn only_error(text: &str) -> String {
    let faults = load_text("a.yaml", text, 1).expect_err("wrong");
    assert_eq!(faults.len(), 1, "{faults:?}");
    faults[0].to_string()
}

/// The weights of a rule must sum to at most 2^32 - 1, the range of the random draw.
#[test]
#[ignore = "ci: slow"]
fn overflowing_weights_are_reported_with_their_position() {
    let mut text =
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n\
        ---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: a}\n\
        spec:\n  rules:\n  - backendRefs:\n"
            .to_owned();
    let max = u32::MAX / 1_000_000;
    for _ in 0..max {
        text += "    - {name: a, port: 80, weight: 1000000}\n";
    }
    load_text("a.yaml", &text, 1).expect("as much as there may be");
    text += "    - {name: a, port: 80, weight: 967295}\n";
    load_text("a.yaml", &text, 1).expect("as much as there may be");
    text += "    - {name: a, port: 80, weight: 1}\n";
    let expected = "a.yaml:4307:35: spec.rules[0].backendRefs[4295].weight: expected weights of a rule \
        that add up to at most 4294967295";
    assert_eq!(only_error(&text), expected);
}

/// A limit whose bucket names are always too long would reject every request.
#[test]
fn a_limit_with_too_many_keys_is_an_error() {
    let policy = |keys: usize| {
        let keys: Vec<String> = (0..keys).map(|n| format!("header:x{n}")).collect();
        format!(
            "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: a}}\n\
             spec: {{limits: [{{name: abc, rate: 1, key: [{}]}}]}}\n",
            keys.join(", ")
        )
    };
    let room = base::rate::MAX_BUCKET_NAME_BYTES - "abc".len();
    load_text("a.yaml", &policy(room), 1).expect("a name of colons");
    let expected = "a.yaml:4:43: spec.limits[0].key: expected fewer: the name of a bucket, \
        abc:VALUE:VALUE and so on, has at most 512 bytes";
    assert_eq!(only_error(&policy(room + 1)), expected);
}

/// Each match is stored once per hostname, so without a limit a small file could exhaust memory.
#[test]
fn too_many_matches_are_an_error() {
    let names: Vec<String> = (0..1_001).map(|n| format!("h{n}.com")).collect();
    let matches: Vec<String> = (0..1_000).map(|n| format!("{{path: {{value: /p{n}}}}}")).collect();
    let text = format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: a}}\nspec:\n  \
         hostnames: [{}]\n  rules:\n  - matches: [{}]\n",
        names.join(", "),
        matches.join(", ")
    );
    let expected = "a.yaml:3:18: spec: with this route there are 1001000 matches, each counted for \
        every hostname and listener of its route; expected at most 1000000";
    assert_eq!(only_error(&text), expected);
}
