//! Checks the manual: its commands work as written, its documents are valid, and its links resolve.
//!
//! Commands run in a private network namespace, where the default ports are free.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use support::http_node::Folder;
use support::node::binary;
use support::{root, tools};

#[track_caller]
pub(crate) fn page(name: &str) -> String {
    fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns the fenced code blocks of a page that are in `language`.
pub(crate) fn blocks(page: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    let blocks = page.split(&fence).skip(1);
    blocks.map(|rest| rest.split("```").next().unwrap_or_default().to_owned()).collect()
}

/// Shell code that replaces `& sleep 1` in the manual's examples with a wait until the node is
/// ready. The node's output goes through a file, so that it appears before that of the later
/// commands.
const NODE: &str = "> node.out & \
    until grep -qsx ready node.out && [ \"$(redis-cli exists x)\" = 0 ]; do sleep 0.1; done; \
    cat node.out; rm node.out";

/// Shell code that waits until a subscriber has printed the confirmation of its subscription.
const SUBSCRIBER: &str =
    "> subscriber.out & until grep -qsx 1 subscriber.out; do sleep 0.1; done; cat subscriber.out";

/// Adapts an example of the manual for testing: replaces its fixed sleeps with waits, and delays
/// the start of its backend to check that the example tolerates that.
fn patient(example: &str) -> String {
    // Simulate the slowest backend that an example must tolerate.
    let server = "python3 -m http.server";
    let example = example.replace(server, &format!("sleep 2 && exec {server}"));
    let example = example.replace("news & sleep 1\n", &format!("news {SUBSCRIBER}\n"));
    let example = example.replace("kill -9 $!", "kill -9 $!; wait $!");
    example.replace("& sleep 1", NODE)
}

/// Runs a script as if pasted into a shell, with `corelane` in `PATH` and in `target/release`.
#[track_caller]
pub(crate) fn paste(script: &str) -> Output {
    support::needs_root();
    let dir = Folder::new();
    let release = dir.0.join("target/release");
    fs::create_dir_all(&release).expect("make a folder");
    symlink(binary(), release.join("corelane")).expect("link the program");
    let bench = binary().with_file_name("corelane-bench");
    symlink(bench, release.join("corelane-bench")).expect("link the load generator");
    // Leftover processes die with the first process of the PID namespace.
    let script = format!(
        "ip link set lo up; cd {}; PATH=$PWD/target/release:$PATH\n{script}\nexit 0\n",
        dir.0.display()
    );
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "bash", "-c"]).arg(script);
    command.env("NODE_PATH", tools::node_modules());
    tools::run(&mut command, Duration::from_secs(60))
}

#[track_caller]
pub(crate) fn check(output: &Output, expect: &[&str]) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    for text in expect {
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(stdout.contains(text), "no {text:?} in:\n{stdout}\n{errors}");
    }
}

#[test]
#[ignore = "ci: needs root"]
fn the_readme_commands_work() {
    let readme = page("README.md");
    let mut commands = blocks(&readme, "sh");
    let start = commands.remove(0);
    assert!(start.starts_with("cargo run --release "), "{start}");

    let save = format!("cat > site.yaml <<'END'\n{}END\n", blocks(&readme, "yaml").concat());
    let run_nightly_job =
        "corelane job run cleanup; corelane job logs -f 2; echo; corelane job ls\n";
    let commands = commands.concat().replace("corelane job ls\n", run_nightly_job);

    // `%1` is the node, which the reader ends with Ctrl-C.
    let output = follow_with_a_node(&format!("{save}{commands}kill %1\n"), 1);
    check(&output, &["ok\n", "\n200\n200 200 200 200 200 429 run 1\n", "left: 0\n"]);

    let stdout = String::from_utf8_lossy(&output.stdout);
    for job in ["cleanup", "mail"] {
        let has_succeeded = |line: &str| line.starts_with(job) && line.contains("Succeeded");
        assert!(stdout.lines().any(has_succeeded), "{job}: {stdout}");
    }
}

#[test]
#[ignore = "ci: needs root"]
fn the_first_steps_work() {
    let steps = blocks(&page("docs/tutorials/first-steps.md"), "sh").concat();
    let output = follow_with_a_node(&steps, 2);
    let statuses = "HTTP/1.1 429";
    check(&output, &["OK\n", "hello from the backend", statuses, "HTTP/1.0 200 OK", "left: 0\n"]);
}

/// Starts a node, runs `steps`, and checks that each of their load tests got only good responses.
#[track_caller]
fn follow_with_a_node(steps: &str, load_tests: usize) -> Output {
    let steps = steps.replace("cargo build --release", "true");
    // The test checks the responses of the load and not its speed, so a small one is enough.
    assert_eq!(steps.matches("-d10s -R1000").count(), load_tests, "{steps}");
    let steps = steps.replace("-d10s -R1000", "-d1s -R20 --timeout 30s");
    let output = paste(&(patient(&format!("corelane & sleep 1\n{steps}")) + LEFT));

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(stdout.matches("Requests/sec:").count(), load_tests, "{stdout}");
    assert!(!stdout.contains("Non-2xx") && !stdout.contains("Socket errors"), "{stdout}");
    output
}

/// Shell code that prints how many of an example's background processes are still running.
pub(crate) const LEFT: &str =
    "for n in $(seq 300); do [ -z \"$(jobs -pr)\" ] && break; sleep 0.1; done
echo left: $(jobs -pr | wc -l)
";

/// Runs all commands of each page in order, and checks that the last one stops everything they
/// started.
#[test]
#[ignore = "ci: needs root"]
fn documented_commands_work() {
    for (name, expect) in [
        ("docs/cache/collections.md", &["ada\n10\n", "urgent\nreport"][..]),
        ("docs/cluster/control-plane.md", &["hello from the backend"]),
        (
            "docs/cache/durability.md",
            &["ready\nhello\ndirectory", "\n1 key saved", "ready\nhello\nleft"],
        ),
        ("docs/cache/import-export.md", &["OK\n", "hello\n"]),
        ("docs/jobs/jobs.md", &["\nrun ", "due at 20", "Succeeded"]),
        ("docs/jobs/tasks.md", &["\"duplicate\"", "run 2\nrun 3\n", "order-7"]),
        ("docs/jobs/webhooks.md", &["{\"run\": 1}\n{\"run\": 1}\n401", "push: {\"ref\""]),
        ("docs/cache/pubsub.md", &["subscribe\nnews\n1\n"]),
        (
            "docs/proxy/authentication.md",
            &["HTTP/1.1 401", "hello from the backend", "apiKey accepts the consumer 'alice'"],
        ),
        (
            "docs/proxy/plans.md",
            &[
                "ann: 200 200 429\nacme: 200 200 200\npaid:acme: 997 of",
                "[DONE]",
                "budget: 200 429",
            ],
        ),
        ("docs/proxy/proxy.md", &["hello from the backend"]),
        ("docs/proxy/rate-limits.md", &["RateLimit: \"per-client\";r=4", "0\n5\n4\n-1\n"]),
        ("docs/cluster/replication.md", &["hello\n", "primary  0-16383"]),
        (
            "docs/cluster/regions.md",
            &[
                "READONLY",
                "standby of east",
                "may be lost",
                "east/before-replication-",
                "no write was lost\n24\n",
            ],
        ),
        ("docs/cluster/sharding.md", &["move 2688 slots", "hello\n"]),
        ("docs/cluster/resp-proxy.md", &["OK\n1\n2\n"]),
        ("docs/cluster/backup.md", &["1 key restored\nhello\n"]),
        ("docs/cache/scripts.md", &["5\n"]),
        ("docs/cache/sketches.md", &["OK\n1\n0\nOK\n3\n3\n"]),
        ("docs/proxy/static-files.md", &["Content-Encoding: "]),
        ("docs/proxy/tcp-proxy.md", &["hello from the backend"]),
        ("docs/proxy/tls.md", &["hello from the backend\nOK"]),
        ("docs/cache/users.md", &["OK\nOK\nUser shop has no permissions"]),
    ] {
        let text = page(name);
        let mut script = String::new();
        if let Some((_, rest)) = text.split_once("Save this example as `") {
            let file = rest.split('`').next().unwrap_or_default();
            script = format!("cat > {file} <<'END'\n{}END\n", blocks(rest, "yaml")[0]);
        }
        for block in blocks(&text, "sh") {
            // The node of the previous example holds the ports and the data directory until it exits.
            if script.lines().last().is_some_and(|line| line.starts_with("kill $(jobs -p)")) {
                script += "wait\n";
            }
            script += &patient(&block);
        }
        // Some pages leave the node running for later examples, and explain in prose how to stop
        // it.
        if text.contains("`kill $(jobs -p)` ends it") {
            script += "kill $(jobs -p)\n";
        }
        let output = paste(&(script + LEFT));
        check(&output, expect);
        check(&output, &["left: 0\n"]);
    }
}

#[test]
#[ignore = "ci: needs root"]
fn two_services_in_a_mesh() {
    let example = blocks(&page("docs/proxy/mesh.md"), "sh").remove(0);
    let call = "until curl -sf -o /dev/null http://127.0.0.1:8001/; do sleep 0.1; done; curl";
    let script = patient(&example.replace("sleep 2; curl", call)) + "kill $(jobs -p)\n" + LEFT;
    check(&paste(&script), &["Directory listing", "127.0.0.1:15006  ready  80/http", "left: 0\n"]);
}

/// The commands on the TLS page create everything that its Gateway examples need.
#[test]
#[ignore = "ci: needs root"]
fn certificates_of_gateways_and_a_redirect() {
    let page = page("docs/proxy/tls.md");
    let shell = blocks(&page, "sh");
    let gateways = blocks(&page, "yaml").into_iter().filter(|block| block.contains("Gateway\n"));
    let mut script = patient(&shell[0]) + &shell[1];
    for (n, gateway) in gateways.enumerate() {
        script += &format!("cat > {n}.yaml <<'END'\n{gateway}END\n");
        script += &format!("corelane validate secrets.yaml {n}.yaml\n");
    }
    script += "corelane --config 1.yaml --config secrets.yaml & sleep 1\n\
        curl -si --retry 9 --retry-connrefused http://127.0.0.1/a\nkill $!\n";
    let output = paste(&script);
    check(&output, &["HTTP/1.1 301", "Location: https://127.0.0.1/a"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches("\nvalid: 2 files").count(), 2);
}

#[test]
#[ignore = "ci: needs Python"]
fn the_cache_from_a_shell_python_and_javascript() {
    let page = page("docs/cache/cache.md");
    let python = tools::python();
    let mut script = patient(&blocks(&page, "sh")[0]);
    for (language, program) in [("python", python.to_str().expect("text")), ("js", "node")] {
        for block in blocks(&page, language) {
            script += &format!("{program} - <<'END' | sed 's/^/{language}: /'\n{block}END\n");
        }
    }
    check(&paste(&script), &["OK\nhello", "python: hello", "js: hello"]);
}

#[test]
#[ignore = "ci: needs root"]
fn two_sites_with_a_limit_for_each_client() {
    let example = blocks(&page("docs/proxy/rate-limits.md"), "sh").remove(0);
    // Use a long period, so that no token is refilled during the test.
    let example = patient(&example).replace("period: 1s", "period: 1h");
    let more =
        "for n in 1 2 3 4 5; do curl -s -H 'Host: api.example.com' http://127.0.0.1:8080/; done\n";
    let output = paste(&example.replace("kill $(jobs -p)", &format!("{more}kill $(jobs -p)")));
    check(
        &output,
        &["RateLimit: \"per-client\";r=4", "hello from the backend", "urn:corelane:limited"],
    );
}

/// The YAML examples of each group of pages form a valid configuration.
#[test]
fn documents_are_valid() {
    for pages in [
        &["docs/proxy/proxy.md", "docs/proxy/rate-limits.md", "docs/proxy/authentication.md"][..],
        &["docs/proxy/site.md"],
        &["docs/proxy/tcp-proxy.md"],
        &["docs/proxy/mesh.md"],
    ] {
        let documents = pages.iter().flat_map(|name| blocks(&page(name), "yaml")).map(whole);
        validate(&documents.collect::<Vec<_>>().join("---\n"));
    }
    for name in ["docs/jobs/jobs.md", "docs/jobs/job-notifications.md", "docs/jobs/pipelines.md"] {
        validate(&blocks(&page(name), "yaml").join("---\n"));
    }
    validate(&page("packaging/corelane.yaml"));
}

/// Wraps an example that shows only `rules:` in a complete HTTPRoute.
fn whole(example: String) -> String {
    if !example.starts_with("rules:") {
        return example;
    }
    let rules: String = example.lines().map(|line| format!("  {line}\n")).collect();
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\n\
         metadata: {{name: rules}}\nspec:\n{rules}"
    )
}

#[track_caller]
fn validate(documents: &str) {
    let dir = Folder::new();
    let file = dir.0.join("documents.yaml");
    fs::write(&file, documents).expect("write the documents");
    let message =
        tools::run(Command::new(binary()).arg("validate").arg(&file), Duration::from_secs(10));
    assert!(message.status.success(), "{}\n{documents}", String::from_utf8_lossy(&message.stderr));
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

fn pages() -> Vec<PathBuf> {
    let mut pages = Vec::new();
    let docs = root().join("docs");
    let groups = fs::read_dir(&docs).expect("the manual").map(|it| it.expect("an entry").path());
    let others = [root().to_owned(), docs.join("reference/kinds"), docs.clone()];
    for dir in groups.filter(|path| path.is_dir()).chain(others) {
        for entry in fs::read_dir(dir).expect("a folder of pages") {
            let path = entry.expect("an entry").path();
            if path.extension().is_some_and(|ending| ending == "md") {
                pages.push(path);
            }
        }
    }
    pages
}

#[test]
fn links_resolve() {
    let mut broken = BTreeSet::new();
    for page in pages() {
        let text = fs::read_to_string(&page).expect("a page");
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (file, name) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.parent().expect("its folder").join(file),
            };
            let there = match fs::read_to_string(&target) {
                Ok(text) => {
                    let mut headings = text.lines().filter(|line| line.starts_with('#'));
                    name.is_empty() || headings.any(|heading| anchor(heading) == name)
                }
                Err(_) => target.exists() && name.is_empty(),
            };
            if !there {
                broken.insert(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
