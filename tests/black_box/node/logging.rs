//! Log formats and levels.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use support::node::fresh_dir;
use support::rejection::serve;
use support::{Node, Options, eventually, tools};

/// With `--log-format json`, every output line is a JSON object.
#[test]
fn every_line_is_a_json_object() {
    let dir = fresh_dir();
    let config = dir.join("config.yaml");
    fs::write(
        &config,
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 1}]}\n",
    )
    .expect("write a configuration");
    let flags = ["--log-format", "json", "--durability", "none", "--config"];
    let mut command = serve("epoll", &[&flags[..], &[config.to_str().expect("text")]].concat());
    let output = dir.join("output");
    let file = fs::File::create(&output).expect("make a file");
    command.stdout(file.try_clone().expect("the same file")).stderr(file).stdin(Stdio::null());
    let mut node = command.spawn().expect("start a node");
    let pid = Pid::from_child(&node);
    let text = |message: &str| {
        eventually(message, Duration::from_secs(15), || {
            fs::read_to_string(&output).expect("its output").contains(message)
        });
    };
    text(r#""message":"ready""#);
    fs::write(&config, "kind: 1\n").expect("write a wrong configuration");
    kill_process(pid, Signal::HUP).expect("signal the node");
    text("the configuration stays as it was");
    kill_process(pid, Signal::TERM).expect("signal the node");
    assert!(node.wait().expect("it ends").success());
    let lines = fs::read_to_string(&output).expect("its output");
    fs::remove_dir_all(&dir).expect("remove the folder");
    let levels: Vec<String> = lines.lines().map(level_of).collect();
    assert!(levels.contains(&"INFO".into()) && levels.contains(&"ERROR".into()), "{lines}");
}

/// Returns the level of a JSON log line, and checks that it has all mandatory fields.
#[track_caller]
fn level_of(line: &str) -> String {
    let fields: Value =
        serde_json::from_str(line).unwrap_or_else(|reason| panic!("{reason}: {line}"));
    for name in ["timestamp", "level", "message", "target"] {
        assert!(fields[name].is_string(), "{name}: {line}");
    }
    fields["level"].as_str().expect("text").to_owned()
}

/// Startup errors are logged as JSON, too.
#[test]
fn a_startup_failure_is_logged_as_json() {
    let flags = ["--log-format", "json", "--config", "/nowhere.yaml"];
    let ended = tools::run(&mut serve("epoll", &flags), Duration::from_secs(10));
    assert_eq!(ended.status.code(), Some(1));
    let text = String::from_utf8(ended.stderr).expect("text");
    let levels: Vec<String> = text.lines().map(level_of).collect();
    assert_eq!(levels.last().map(String::as_str), Some("ERROR"), "{text}");
    assert!(text.contains("/nowhere.yaml"), "{text}");
}

#[test]
fn the_log_level_filters_lines() {
    let lines = |level: &[&str]| {
        let options = level.iter().fold(Options::driver("epoll"), |o, flag| o.arg(*flag));
        let mut node = Node::start_with(options);
        node.signal(Signal::TERM);
        node.wait(Duration::from_secs(10)); // the exit flushes the log
        node.output().contains("draining")
    };
    assert!(lines(&[]), "by default");
    assert!(lines(&["--log-level", "debug"]));
    assert!(!lines(&["--log-level", "warn"]));
    assert!(lines(&["--log-level", "warn,corelane::signals=info"]));
}
