//! The offline configuration commands: `validate`, `explain`, `schema` and `--print`.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;
use support::certificates::Authority;
use support::node::{binary, fresh_dir};
use support::{root, tools};

fn corelane(args: &[&str]) -> Output {
    tools::run(Command::new(binary()).args(args), Duration::from_secs(10))
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).expect("text")
}

/// Runs a command that must succeed without warnings, and returns its stdout.
#[track_caller]
fn good(args: &[&str]) -> String {
    let output = corelane(args);
    let (stdout, error_message) = (text(output.stdout), text(output.stderr));
    assert!(
        output.status.success() && error_message.is_empty(),
        "{args:?}: {stdout}{error_message}"
    );
    stdout
}

/// Runs a command that must exit with `status`, and returns its stderr.
#[track_caller]
fn bad(args: &[&str], status: i32) -> String {
    let output = corelane(args);
    let (stdout, error_message) = (text(output.stdout), text(output.stderr));
    assert_eq!(output.status.code(), Some(status), "{args:?}: {stdout}{error_message}");
    assert!(stdout.is_empty(), "errors go to stderr: {stdout}");
    error_message
}

fn manifests(dir: &str) -> PathBuf {
    let tests = root().join("controlplane/documents/tests/manifests");
    tests.join(dir)
}

#[test]
fn a_valid_configuration_prints_one_line() {
    let file = manifests("good/shop.yaml").display().to_string();
    let stdout = good(&["validate", "-f", &file]);
    assert!(stdout.starts_with("valid: 1 file, 10 documents: 3 rules"), "{stdout}");
    assert_eq!(stdout.lines().count(), 1, "{stdout}");
}

#[test]
fn validate_accepts_paths_flags_and_stdin() {
    let file = manifests("good/shop.yaml").display().to_string();
    let stdout = good(&["validate", "-f", &file]);
    for args in [&["validate", &file][..], &["validate", "--config", &file]] {
        assert_eq!(good(args), stdout, "{args:?}");
    }
    for args in [&["validate", "-"][..], &["validate", "-f", "-"]] {
        let input = fs::File::open(&file).expect("a file");
        let output = Command::new(binary()).args(args).stdin(input).output().expect("it runs");
        assert_eq!(text(output.stdout), stdout, "{args:?}");
    }
}

/// Files that have no effect produce warnings, not errors.
#[test]
fn a_file_without_documents_and_a_name_in_capitals_are_warnings() {
    let dir = fresh_dir();
    fs::write(dir.join("a.yaml"), "").expect("write");
    fs::write(dir.join("b.YAML"), "").expect("write");
    let named = dir.display().to_string();
    let expected = format!(
        "warning: {named}/b.YAML: not read: the ending of its name must have lowercase \
         letters\nwarning: {named}/a.yaml: it contains no document\n"
    );
    // Having no documents at all is only a warning, although a running node may refuse to reload
    // them.
    let output = corelane(&["validate", &named]);
    assert!(output.status.success(), "{output:?}");
    let error_message = text(output.stderr);
    let warning = format!("warning: {named}: no document in it; a running node keeps");
    let rest = error_message.strip_prefix(&expected).expect("the others first");
    assert!(rest.starts_with(&warning), "{error_message}");
    fs::copy(manifests("good/shop.yaml"), dir.join("c.yaml")).expect("copy");
    let output = corelane(&["validate", &named]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(text(output.stderr), expected);
    fs::remove_dir_all(dir).expect("remove");
}

/// The saved output of `--print` can be combined with further `--proxy` flags without name
/// conflicts.
#[test]
fn printed_flags_combine_with_more_flags() {
    let dir = fresh_dir();
    let file = dir.join("saved.yaml");
    let flags = ["--proxy", "a.com=http://127.0.0.1:9", "--proxy", ":81=tcp://127.0.0.1:9"];
    fs::write(&file, good(&[&["--print"][..], &flags].concat())).expect("write");
    let file = file.display().to_string();
    let more = ["--proxy", "b.com=http://127.0.0.1:9", "--proxy", ":82=tcp://127.0.0.1:9"];
    let printed = good(&[&["--print", "--config", &file][..], &more].concat());
    let both = dir.join("more.yaml");
    fs::write(&both, printed).expect("write");
    let stdout = good(&["validate", &file, &both.display().to_string()]);
    assert!(stdout.contains(": 4 rules, 4 backends with 1 endpoint"), "{stdout}");
    fs::remove_dir_all(dir).expect("remove");
}

/// Only the first 100 errors are printed, so that they do not flood a log.
#[test]
fn only_the_first_errors_are_printed() {
    let dir = fresh_dir();
    let file = dir.join("many.yaml");
    fs::write(&file, "---\nkind: x\n".repeat(1_234)).expect("write");
    let error_message = bad(&["validate", &file.display().to_string()], 1);
    let lines: Vec<_> = error_message.lines().collect();
    assert_eq!(lines.len(), 102, "{error_message}");
    assert_eq!(lines[0], "corelane: 1,234 errors in the configuration");
    assert_eq!(lines[101], "and 1,134 more");
    fs::remove_dir_all(dir).expect("remove");
}

#[test]
fn a_directory_is_read_in_file_name_order() {
    let dir = fresh_dir();
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
    for name in ["b.yml", "a.yaml", "c.json", ".d.yaml", "e.txt"] {
        fs::write(dir.join(name), service).expect("write");
    }
    let named = dir.display().to_string();
    let error_message = bad(&["validate", "-f", &named], 1);
    let lines: Vec<_> = error_message.lines().collect();
    assert_eq!(lines.len(), 3, "{error_message}");
    assert_eq!(lines[0], "corelane: 2 errors in the configuration");
    let first = format!("the first one is at {named}/a.yaml:3:18");
    assert!(lines[1].starts_with(&format!("{named}/b.yml:3:18: ")), "{error_message}");
    assert!(lines[2].starts_with(&format!("{named}/c.json:3:18: ")), "{error_message}");
    assert!(lines[1..].iter().all(|line| line.ends_with(&first)), "{error_message}");
    fs::remove_dir_all(dir).expect("remove");
}

#[test]
fn unreadable_files_are_reported_with_other_errors() {
    let dir = fresh_dir();
    fs::write(dir.join("a.yaml"), b"a: \xff").expect("write");
    let named = dir.display().to_string();
    let ports = manifests("bad/ports.yaml").display().to_string();
    let error_message = bad(&["validate", "-f", &named, "/nowhere/x.yaml", "-f", &ports], 1);
    for part in [
        "4 errors in the configuration",
        "/a.yaml: not UTF-8 from byte 3 on",
        "/nowhere/x.yaml: no such file or directory",
        "ports.yaml:14:21: ",
    ] {
        assert!(error_message.contains(part), "{part}: {error_message}");
    }
    fs::remove_dir_all(dir).expect("remove");
}

/// The examples of the configuration reference are valid when copied together.
#[test]
fn the_examples_of_the_documentation_are_one_configuration() {
    let pages = fs::read_dir(root().join("docs/reference/kinds")).expect("the pages");
    let read = |entry: std::io::Result<fs::DirEntry>| fs::read_to_string(entry?.path());
    let page: String = pages.map(|entry| read(entry).expect("a page")).collect();
    let blocks = page.split("```yaml\n").skip(1);
    let blocks: Vec<_> = blocks.map(|rest| rest.split("```").next().expect("its end")).collect();
    assert!(blocks.len() >= 6, "one for each kind");
    let dir = fresh_dir();
    let file = dir.join("all.yaml");
    // The page abbreviates certificates, so substitute real ones.
    let authority = Authority::new();
    let own = authority.issue("own", "shop.example.com");
    let pem = |path: &Path| {
        let text = fs::read_to_string(path).expect("read");
        text.lines().collect::<Vec<_>>().join("\n    ")
    };
    let shortened =
        |what, start| format!("-----BEGIN {what}-----\n    {start}...\n    -----END {what}-----");
    let text = blocks.join("---\n");
    let text = text.replace(&shortened("CERTIFICATE", "MIIB"), &pem(&own.certificate));
    let text = text.replace(&shortened("PRIVATE KEY", "MIGH"), &pem(&own.key));
    fs::write(&file, text).expect("write");
    let stdout = good(&["validate", "-f", &file.display().to_string()]);
    let expected = format!("valid: 1 file, {} documents: 4 rules, 1 backend with 2", blocks.len());
    assert!(stdout.starts_with(&expected), "{stdout}");
    fs::remove_dir_all(dir).expect("remove");
}

/// A manifest path that is not a regular file is an error. Skipping a dangling link would silently
/// remove its documents from a node.
#[test]
fn manifest_paths_that_are_not_regular_files_are_errors() {
    let dir = fresh_dir();
    let path = |name: &str| dir.join(name);
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n";
    fs::write(path("a.yaml"), service).expect("write");
    fs::create_dir(path("folder.yaml")).expect("a folder");
    let named = dir.display().to_string();
    good(&["validate", "-f", &named]);
    symlink("/nonexist", path("l.yaml")).expect("a link");
    symlink("r.yaml", path("r.yaml")).expect("a link");
    symlink("a.yaml", path("ignored.txt")).expect("a link");
    let mkfifo = tools::run(Command::new("mkfifo").arg(path("p.json")), Duration::from_secs(10));
    assert!(mkfifo.status.success());
    let _socket = UnixListener::bind(path("s.yml")).expect("a socket");
    let error_message = bad(&["validate", "-f", &named], 1);
    for part in [
        "4 errors in the configuration",
        "/l.yaml: a link to /nonexist: no such file or directory",
        "/r.yaml: a link to r.yaml: too many levels of symbolic links",
        "/p.json: expected a file, not a pipe",
        "/s.yml: expected a file, not a pipe",
    ] {
        assert!(error_message.contains(part), "{part}: {error_message}");
    }
    fs::remove_dir_all(dir).expect("remove");
}

#[test]
fn explain_describes_fields() {
    let page = good(&["explain", "HTTPRoute"]);
    assert!(page.contains("EXAMPLE:") && page.contains("spec <object>, required"), "{page}");
    let page = good(&["explain", "httproute.spec.rules.matches.path.type"]);
    for part in ["<string>, default PathPrefix", "PathPrefix, Exact or RegularExpression"] {
        assert!(page.contains(part), "{part}: {page}");
    }
    let error_message = bad(&["explain", "HTTPRoute.spec.rulse"], 1);
    assert_eq!(
        error_message,
        "corelane: HTTPRoute.spec has no field 'rulse'; did you mean rules?\n"
    );
    // Only supported Gateway API fields are listed, so `useDefaultGateways` is absent.
    let error_message = bad(&["explain", "HTTPRoute.spec.filters"], 1);
    let there = "there is parentRefs, hostnames, rules";
    assert_eq!(
        error_message,
        format!("corelane: HTTPRoute.spec has no field 'filters'; {there}\n")
    );
    let error_message = bad(&["explain", "HTTPRout"], 1);
    assert_eq!(error_message, "corelane: there is no kind 'HTTPRout'; did you mean HTTPRoute?\n");
}

#[test]
fn the_schema_is_json() {
    let schema: Value = serde_json::from_str(&good(&["schema"])).expect("JSON");
    let kinds = schema["oneOf"].as_array().expect("kinds");
    let names: Vec<_> = kinds.iter().map(|kind| kind["title"].as_str().expect("a name")).collect();
    for kind in ["Gateway", "HTTPRoute", "TCPRoute", "Service", "RateLimitPolicy", "ScheduledJob"] {
        assert!(names.contains(&kind), "{kind}: {names:?}");
    }
    let schema: Value = serde_json::from_str(&good(&["schema", "HTTPRoute"])).expect("JSON");
    let rule = &schema["properties"]["spec"]["properties"]["rules"]["items"];
    assert_eq!(rule["additionalProperties"], false);
    assert!(rule["properties"]["matches"].is_object() && rule["properties"]["filters"].is_object());
    bad(&["schema", "Gatway"], 1);
}

#[test]
fn print_turns_flags_into_valid_documents() {
    let flags = [
        "serve",
        "--print",
        "--proxy",
        "example.com/api=http://127.0.0.1:9000",
        "--proxy",
        "example.com/api=http://[::1]:9001",
        "--proxy",
        "http://localhost",
    ];
    let printed = good(&flags);
    let dir = fresh_dir();
    let file = dir.join("printed.yaml");
    fs::write(&file, &printed).expect("write");
    let stdout = good(&["validate", "-f", &file.display().to_string()]);
    assert_eq!(
        stdout,
        "valid: 1 file, 7 documents: 2 rules, 2 backends with 3 endpoints, 0 limits\n"
    );
    fs::remove_dir_all(dir).expect("remove");
}

/// A flag before the subcommand is a usage error. Silently ignoring it would be worse, since it
/// might be the password flag.
#[test]
fn flags_before_a_subcommand_are_a_usage_error() {
    for flags in [
        &["--requirepass-file", "/nonexistent/pw", "--proxy", "http://127.0.0.1:9101"][..],
        &["--resp", "127.0.0.1:0"],
        &["--config", "/nonexistent", "--http", "127.0.0.1:0"],
        &["--driver", "epoll"],
        &["--print", "--proxy", "http://127.0.0.1:9101"],
    ] {
        for subcommand in [
            &["serve", "--config=/nonexistent"][..],
            &["validate", "-f", "/nonexistent"],
            &["explain", "Service"],
            &["schema"],
        ] {
            let error_message = bad(&[flags, subcommand].concat(), 2);
            let expected = format!("'{}' cannot be used with", subcommand[0]);
            for part in [&*expected, flags[0], "<COMMAND>"] {
                assert!(error_message.contains(part), "{part}: {error_message}");
            }
        }
    }
}

#[test]
fn help_describes_the_product_and_its_usage() {
    let help = good(&["--help"]);
    let first = help.split("\n\n").next().expect("words");
    for part in ["HTTP and TCP proxy", "cache", "rate limiter", "job scheduler"] {
        assert!(first.contains(part), "{part}: {first}");
    }
    assert!(!help.contains("[OPTIONS] [COMMAND]"), "not both: {help}");
}

#[test]
fn print_without_anything_to_print_is_a_usage_error() {
    for args in [&["serve", "--print"][..], &["--print"], &["--print", "--config", "/nonexistent"]]
    {
        let error_message = bad(args, 2);
        assert!(error_message.contains("--print needs at least one --proxy"), "{error_message}");
    }
}

#[test]
fn invalid_address_errors_give_an_example() {
    for (flag, given, expected) in [
        ("--resp", "localhost:6379", "as in 127.0.0.1:6379"),
        ("--resp", "6379", "as in 127.0.0.1:6379"),
        ("--http", "80", "as in 127.0.0.1:8080, or off"),
        ("--cluster", "on", "as in 127.0.0.1:7000, or off"),
        ("--admin", "9901", "as in 127.0.0.1:9901, or off"),
    ] {
        let error_message = bad(&["serve", flag, given], 2);
        assert!(
            error_message.contains(expected) && error_message.contains(given),
            "{error_message}"
        );
    }
}

#[test]
fn invalid_flags_are_reported() {
    let error_message = bad(&["serve", "--proxy", "ftp://127.0.0.1"], 2);
    assert!(error_message.contains("ftp://127.0.0.1"), "{error_message}");
    let error_message = bad(&["serve", "--print", "--proxy", "Example.com=http://127.0.0.1"], 1);
    assert!(
        error_message.contains("--proxy:6:15: spec.hostnames[0]: expected a DNS name"),
        "{error_message}"
    );
    let wrong = manifests("bad/ports.yaml").display().to_string();
    let output = corelane(&["serve", "--config", &wrong, "--resp", "127.0.0.1:0"]);
    let error_message = text(output.stderr);
    assert_eq!(output.status.code(), Some(1), "a wrong file ends the start: {error_message}");
    assert!(error_message.contains("2 errors in the configuration"), "{error_message}");
}
