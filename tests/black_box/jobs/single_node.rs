//! Scheduled jobs on a single node, driven through documents and `corelane job`.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use support::certificates::Authority;
use support::commands::{must, run_with};
use support::http_node::Folder;
use support::http_server::Upstream;
use support::node::{binary, fresh_dir};
use support::peer::free_address;
use support::{Node, Options, eventually, root, tools};

const LIMIT: Duration = Duration::from_secs(30);

/// A directory with documents, node data and job output that persists across node restarts.
struct Site(PathBuf);

impl Drop for Site {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Site {
    fn new(documents: &str) -> Self {
        let site = Self(fresh_dir());
        site.write(documents);
        site
    }

    /// Writes the job documents, replacing `DIR` with the test's directory.
    fn write(&self, documents: &str) {
        let text = documents.replace("DIR", &self.0.display().to_string());
        fs::write(self.0.join("jobs.yaml"), text).expect("write");
    }

    fn start(&self, flags: &[&str]) -> Node {
        let path = |name: &str| self.0.join(name).display().to_string();
        let (data, config) = (path("data"), path("jobs.yaml"));
        let mut options =
            Options::default().arg("--data-dir").arg(data).arg("--config").arg(config);
        options.args.extend(flags.iter().map(|flag| (*flag).to_owned()));
        Node::start_with(options)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.join(file)).unwrap_or_default()
    }

    fn lines(&self, file: &str) -> usize {
        self.read(file).lines().count()
    }
}

fn message(node: &Node, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(binary());
    command.arg("job").args(args).args(["--server", &node.admin.to_string()]);
    let output = tools::run(&mut command, LIMIT);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[track_caller]
fn job(node: &Node, args: &[&str]) -> String {
    message(node, args).unwrap_or_else(|reason| panic!("{args:?}: {reason}"))
}

/// Returns all runs as `JOB STATE`, oldest first.
#[track_caller]
fn runs(node: &Node) -> Vec<String> {
    let runs: Value = serde_json::from_str(&job(node, &["runs", "-o", "json"])).expect("JSON");
    let word = |run: &Value, field: &str| run[field].as_str().expect("a text").to_owned();
    let runs = runs.as_array().expect("an array").iter().rev();
    runs.map(|run| format!("{} {}", word(run, "job"), word(run, "state"))).collect()
}

fn command(name: &str, more: &str, script: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec:\n  \
         command: {{argv: [sh, -c, '{script}']}}\n{more}\n"
    )
}

/// Runs the example of docs/jobs/jobs.md, every second instead of every minute.
#[test]
fn the_example_runs() {
    let page = root().join("docs/jobs/jobs.md");
    let page = fs::read_to_string(page).expect("the page");
    let example = page.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next());
    let server = Upstream::start();
    let example = example.expect("an example").replace("'* * * * *'", "'@every 1s'");
    let site = Site::new(&example.replace("127.0.0.1:9000/", &format!("{}/bytes/3", server.addr)));
    let node = site.start(&["--worker"]);
    let succeeded = || runs(&node).iter().filter(|run| *run == "note Succeeded").count();
    eventually("both run", LIMIT, || succeeded() >= 2 && server.requests() >= 2);
    // The newest run may not have written anything yet.
    let logs = |name| support::commands::run_with(node.admin, &["job", "logs", name], "").out;
    eventually("the command has output", LIMIT, || {
        let output = logs("note");
        output.starts_with("due at 20") && output.ends_with("Z\n")
    });
    assert!(node.metric("corelane_job_started_total") >= 4.0);
    eventually("the request has output", LIMIT, || logs("ping").starts_with("HTTP/1.1 200 OK\n"));
    site.write(&command("other", "  schedule: \"@daily\"", "true"));
    node.signal(Signal::HUP);
    eventually("the old ones are gone", LIMIT, || job(&node, &["ls"]).contains("other"));
    assert!(!job(&node, &["ls"]).contains("ping"));
}

#[test]
#[ignore = "ci: slow"]
fn the_cli_starts_follows_and_cancels_runs() {
    let daily = "  schedule: \"@yearly\"";
    let site = Site::new(
        &[
            command("hello", daily, "echo $CORELANE_JOB $CORELANE_RUN $A; exit 3"),
            command("long", daily, "echo begun; (setsid sleep 1000 &) ; sleep 1000"),
            command("after", "  dependsOn: [hello]\n  triggerRule: all_failed", "echo followed"),
        ]
        .concat(),
    );
    let node = site.start(&["--worker"]);
    assert_eq!(job(&node, &["run", "hello"]), "run 1\n");
    assert_eq!(job(&node, &["logs", "-f", "1"]), "hello 1\n");
    eventually("it is followed", LIMIT, || runs(&node) == ["hello Failed", "after Succeeded"]);
    let table = job(&node, &["runs", "hello"]);
    assert!(table.contains("exit status 3"), "{table}");

    assert_eq!(job(&node, &["run", "long"]), "run 3\n");
    eventually("it runs", LIMIT, || job(&node, &["logs", "long"]) == "begun\n");
    assert!(job(&node, &["cancel", "3"]).contains("ending"));
    eventually("it ends", LIMIT, || runs(&node).contains(&"long Cancelled".into()));
    assert_eq!(processes_of(&site), 0, "with all that it has started");

    assert!(job(&node, &["pause", "hello"]).contains("paused"));
    assert!(job(&node, &["ls"]).contains("corelane job resume hello"));
    let unknown = message(&node, &["run", "helo"]).expect_err("a wrong name");
    assert_eq!(unknown, "corelane: there is no job 'helo'; did you mean hello?\n");
    let token = site.0.join("data/admin.token");
    fs::rename(&token, site.0.join("away")).expect("rename");
    assert!(message(&node, &["run", "hello"]).is_err_and(|reason| reason.contains("admin.token")));
}

/// Runs `corelane job` and returns its exit status, stdout and stderr.
fn ended(node: &Node, args: &[&str]) -> (Option<i32>, String, String) {
    ended_at(node.admin, args)
}

fn ended_at(admin: SocketAddr, args: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new(binary());
    command.arg("job").args(args).args(["--server", &admin.to_string()]);
    let output = tools::run(&mut command, LIMIT);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// `job run --wait` reports the result in its exit status, even if the history retains no runs.
#[test]
#[ignore = "ci: slow"]
fn a_script_waits_for_the_result() {
    let none =
        "  schedule: \"@yearly\"\n  successfulJobsHistoryLimit: 0\n  failedJobsHistoryLimit: 0";
    let again = "  retries: {limit: 1, backoff: 1ms}";
    let site = Site::new(
        &[
            command("good", none, "echo done"),
            command("bad", &format!("{none}\n{again}"), "echo try $CORELANE_ATTEMPT; exit 3"),
            command(
                "items",
                &format!("{none}\n  withItems: [x, y, z]"),
                "echo $CORELANE_ITEM; test $CORELANE_ITEM = y",
            ),
            command(
                "repeated",
                "  schedule: \"@yearly\"",
                "echo $CORELANE_ATTEMPT; test -e DIR/go",
            ),
        ]
        .concat(),
    );
    let node = site.start(&["--worker"]);
    let text = |text: &str| text.to_owned();
    let good = ended(&node, &["run", "--wait", "good"]);
    assert_eq!(good, (Some(0), text("done\n"), text("corelane: run 1\n")));
    let (status, output, message) = ended(&node, &["run", "--wait", "bad"]);
    assert_eq!((status, &output[..]), (Some(1), "try 1\ntry 2\n"));
    assert!(message.ends_with("\ncorelane: run 2: Failed, exit status 3\n"), "{message}");
    let (status, output, message) = ended(&node, &["run", "items", "--wait"]);
    assert_eq!((status, &output[..]), (Some(1), "x\ny\nz\n"));
    let last = "corelane: run 3: Failed, exit status 1\nrun 5: Failed, exit status 1\n";
    assert!(message.ends_with(last), "{message}");

    assert_eq!(ended(&node, &["run", "--wait", "repeated"]).0, Some(1));
    fs::write(site.0.join("go"), "").expect("write");
    let repeated = ended(&node, &["run", "--again", "6", "--wait"]);
    assert_eq!(repeated, (Some(0), text("2\n"), text("corelane: run 6\n")));
    eventually("the others are forgotten", LIMIT, || runs(&node) == ["repeated Succeeded"]);
}

/// The exit status of `corelane job` distinguishes a failed run from one whose result is unknown.
#[test]
fn an_unknown_result_has_its_own_exit_status() {
    let site = Site::new(&command("bad", "  schedule: \"@yearly\"", "printf half; exit 3"));
    let node = site.start(&["--worker"]);
    let (admin, server) = (node.admin, node.admin.to_string());
    assert_eq!(ended(&node, &["run", "--wait", "none"]).0, Some(125));
    // Merge stdout and stderr, as a terminal does.
    let mut shell = Command::new("bash");
    let script = "\"$0\" job run --wait bad --server \"$1\" 2>&1";
    let output = tools::run(shell.args(["-c", script]).arg(binary()).arg(server), LIMIT);
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text, "corelane: run 1\nhalf\ncorelane: run 1: Failed, exit status 3\n");
    assert_eq!(output.status.code(), Some(1));
    drop(node);
    assert_eq!(ended_at(admin, &["run", "--wait", "bad"]).0, Some(125));
}

/// Long output of a job run is either printed completely, or reported as truncated on stderr.
#[test]
#[ignore = "ci: slow"]
fn long_output_is_complete_or_reported_as_truncated() {
    let write = |bytes: &str| format!("yes | head -c {bytes}");
    let yearly = "  schedule: \"@yearly\"";
    let (whole, cut) = (write("160000"), write("300000"));
    let site =
        Site::new(&[command("whole", yearly, &whole), command("cut", yearly, &cut)].concat());
    let node = site.start(&["--worker", "--worker-output", "100kb"]);
    let (status, output, message) = ended(&node, &["run", "--wait", "whole"]);
    assert_eq!((status, output.len(), &message[..]), (Some(0), 160_000, "corelane: run 1\n"));
    let missing = 300_000 - (100 << 10) - (64 << 10);
    let (inside, aside) = (
        format!("\n[corelane: {missing} bytes are left out here]\n"),
        format!("run 2 is not complete: {missing} bytes before its end are missing"),
    );
    for args in [&["run", "--wait", "cut"][..], &["logs", "cut"]] {
        let (status, output, message) = ended(&node, args);
        assert!(
            status == Some(0) && output.contains(&inside) && message.contains(&aside),
            "{message}"
        );
    }
}

/// If a node restart interrupts a job run, `corelane job run --wait` reports the result of the next
/// attempt.
#[test]
#[ignore = "ci: slow"]
fn waiting_for_a_run_survives_a_node_restart() {
    let script = "echo try $CORELANE_ATTEMPT; test $CORELANE_ATTEMPT = 2 || sleep 1000";
    let site = Site::new(&command("a", "  schedule: \"@yearly\"", script));
    let admin = free_address().to_string();
    let node = site.start(&["--worker", "--admin", &admin]);
    let mut wait = Command::new(binary());
    wait.args(["job", "run", "--wait", "a", "--server", &admin]).stdout(Stdio::piped());
    let mut wait = wait.spawn().expect("it starts");
    let mut output = BufReader::new(wait.stdout.take().expect("its output"));
    let (mut first, mut rest) = (String::new(), String::new());
    output.read_line(&mut first).expect("a line");
    drop(node); // killed
    let _node = site.start(&["--worker", "--admin", &admin]);
    output.read_to_string(&mut rest).expect("its end");
    assert!(wait.wait().is_ok_and(|status| status.success()));
    assert_eq!((first.as_str(), rest.as_str()), ("try 1\n", "try 2\n"));
}

/// A job name can replace a run number if the job has exactly one active run.
#[test]
fn a_job_name_selects_its_only_active_run() {
    let site = Site::new(&command("long", "  schedule: \"@yearly\"", "sleep 1000"));
    let node = site.start(&["--worker"]);
    let refused = |args: &[&str]| message(&node, args).expect_err("no run is meant");
    assert_eq!(refused(&["cancel", "long"]), "corelane: no run of long is active\n");
    assert!(
        refused(&["run", "--again", "long"]).contains("`corelane job run long` starts another")
    );
    assert!(refused(&["cancel", "lon"]).contains("did you mean long?"));
    job(&node, &["run", "long"]);
    job(&node, &["run", "long"]);
    let which = refused(&["cancel", "long"]);
    assert!(
        which.contains("2 active runs") && which.contains("`corelane job cancel 2`"),
        "{which}"
    );
    job(&node, &["cancel", "2"]);
    eventually("one is left", LIMIT, || runs(&node)[1] == "long Cancelled");
    assert_eq!(job(&node, &["cancel", "long"]), "run 1 is ending\n");
    eventually("both end", LIMIT, || processes_of(&site) == 0);
    let number = refused(&["run", "--again", "long"]);
    assert!(number.contains("`corelane job run --again "), "{number}");
}

/// `corelane job import` accepts a directory of manifests, a directory of crontabs, and stdin.
#[test]
fn several_files_are_imported_together() {
    let dir = Folder::new();
    let cron_job = "apiVersion: batch/v1\nkind: CronJob\nmetadata: {name: backup}\nspec: {schedule: '@daily', \
        jobTemplate: {spec: {template: {spec: {containers: [{command: [a]}]}}}}}\n";
    fs::create_dir(dir.path("manifests")).expect("a folder");
    fs::create_dir(dir.path("cron.d")).expect("a folder");
    fs::write(dir.path("manifests/a.yaml"), cron_job).expect("write");
    fs::write(dir.path("manifests/README"), "words").expect("write");
    fs::write(dir.path("cron.d/sa"), "@daily root sa1\n").expect("write");
    fs::write(dir.path("cron.d/sa.old"), "@daily root sa2\n").expect("write");
    let script = "echo '@hourly backup' | \"$0\" job import manifests cron.d -";
    let mut shell = Command::new("bash");
    shell.args(["-c", script]).arg(binary()).current_dir(&dir.0);
    let output = tools::run(&mut shell, LIMIT);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{output:?}");
    let names: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("  name: ")).collect();
    assert_eq!(names, ["backup", "sa1", "backup-2"], "{text}");
    let missing = said_by(&["import", "nowhere", "nobody"]);
    assert!(missing.contains("nowhere: ") && missing.contains("\nnobody: "), "{missing}");
}

/// Runs a `corelane job` command that must fail without a node, and returns its stderr.
fn said_by(args: &[&str]) -> String {
    let output = tools::run(Command::new(binary()).arg("job").args(args), LIMIT);
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "ci: slow"]
fn logs_explains_missing_output() {
    let more = "  schedule: \"@yearly\"\n  concurrencyPolicy: Forbid";
    let site = Site::new(&command("a", more, "sleep 1000"));
    let node = site.start(&["--worker"]);
    job(&node, &["run", "a"]);
    job(&node, &["run", "a"]);
    eventually("one runs", LIMIT, || runs(&node) == ["a Running", "a Waiting"]);
    let mut follow = Command::new(binary());
    follow.args(["job", "logs", "-f", "2", "--server", &node.admin.to_string()]);
    let mut follow = follow.stderr(Stdio::piped()).spawn().expect("it starts");
    let mut line = String::new();
    let message = follow.stderr.take().expect("its standard error");
    BufReader::new(message).read_line(&mut line).expect("a line");
    follow.kill().and_then(|()| follow.wait()).expect("it ends");
    assert_eq!(line, "corelane: run 2 waits: run 1 is active (concurrencyPolicy: Forbid)\n");
    let none = said_of_attempt(&node, "9");
    assert_eq!(none, Err("corelane: run 1 has no attempt 9; attempts so far: 1\n".into()));
    assert_eq!(said_of_attempt(&node, "1"), Ok(String::new()));
    // Cancel the waiting run first, or it would start.
    for run in ["2", "1"] {
        job(&node, &["cancel", run]);
    }
    eventually("they end", LIMIT, || processes_of(&site) == 0);
}

fn said_of_attempt(node: &Node, attempt: &str) -> Result<String, String> {
    message(node, &["logs", "1", "--attempt", attempt])
}

#[test]
fn resume_reports_that_a_suspended_job_stays_suspended() {
    let yearly = "  schedule: \"@yearly\"";
    let suspended = format!("{yearly}\n  suspend: true");
    let site =
        Site::new(&[command("a", yearly, "true"), command("b", &suspended, "true")].concat());
    let node = site.start(&["--worker"]);
    assert_eq!(job(&node, &["resume", "a"]), "a goes on\n");
    for name in ["b", "default/b"] {
        let output = job(&node, &["resume", name]);
        assert!(
            output.starts_with("b stays suspended: ") && output.contains("suspend: true"),
            "{output}"
        );
    }
}

/// Returns the ID with which the test's node tags the processes of its jobs, read from its job log.
fn identity(site: &Site) -> String {
    let log = fs::read(site.0.join("data/jobs/log")).expect("the log");
    let first = log.split(|byte| *byte == b'\n').next().expect("a line");
    String::from_utf8_lossy(first).rsplit(' ').next().expect("a word").to_owned()
}

/// Counts the running processes that the jobs of this test's node have started.
fn processes_of(site: &Site) -> usize {
    let mark = format!("CORELANE_PROCESS_TREE={}-", identity(site));
    let is_ours = |process: &fs::DirEntry| {
        let environment = fs::read(process.path().join("environ")).unwrap_or_default();
        String::from_utf8_lossy(&environment).contains(&mark)
    };
    fs::read_dir("/proc").expect("/proc").flatten().filter(is_ours).count()
}

#[test]
#[ignore = "ci: slow"]
fn delivery_holds_after_sigkill() {
    let yearly = "  schedule: \"@yearly\"";
    let once = format!("{yearly}\n  delivery: atMostOnce");
    let script = |file: &str| format!("echo $CORELANE_FENCING_TOKEN >> DIR/{file}; sleep 1000");
    let site = Site::new(
        &[command("often", yearly, &script("often")), command("once", &once, &script("once"))]
            .concat(),
    );
    let mut node = site.start(&["--worker"]);
    job(&node, &["run", "often"]);
    job(&node, &["run", "once"]);
    eventually("both run", LIMIT, || site.lines("often") + site.lines("once") == 2);
    node.signal(Signal::KILL);
    node.wait(LIMIT);
    eventually("its commands end with the node", LIMIT, || processes_of(&site) == 0);
    let node = site.start(&["--worker"]);
    eventually("one runs again", LIMIT, || site.lines("often") == 2);
    assert_eq!(runs(&node), ["often Running", "once Unknown"]);
    let tokens: Vec<u64> =
        site.read("often").lines().map(|it| it.parse().expect("a number")).collect();
    assert!(tokens[0] < tokens[1], "a later try has a higher token: {tokens:?}");
    assert_eq!(site.lines("once"), 1);
    drop(node);
    // Only a later node cleans up after a killed one, so start one more and stop it cleanly.
    let mut last = site.start(&["--worker"]);
    eventually("it ends at once when it is asked again", LIMIT, || {
        last.try_wait().is_some() || {
            last.signal(Signal::TERM);
            false
        }
    });
    eventually("a node that is told to end ends them", LIMIT, || processes_of(&site) == 0);
}

#[test]
fn commands_need_the_worker_flag_and_jobs_need_a_data_dir() {
    let site = Site::new(&command("a", "  schedule: \"@every 1s\"", "echo x >> DIR/x"));
    let node = site.start(&[]);
    let table = job(&node, &["ls"]);
    assert!(table.contains("--worker"), "{table}");
    assert!(message(&node, &["run", "a"]).is_err_and(|reason| reason.contains("--worker")));
    assert_eq!(site.lines("x"), 0);
    drop(node);
    let config = site.0.join("jobs.yaml").display().to_string();
    let refused = Node::try_start(Options::default().arg("--config").arg(config));
    assert!(refused.is_err_and(|reason| reason.contains("--data-dir DIR")));
    let node = Node::start_with(Options::default());
    let unknown = message(&node, &["ls", "a"]);
    assert!(unknown.is_err(), "{unknown:?}");
    assert_eq!(unknown, message(&node, &["runs", "a"]));
}

#[test]
#[ignore = "ci: slow"]
fn a_command_that_times_out_is_killed_and_retried() {
    let more = "  schedule: \"@yearly\"\n  timeout: 5s\n  retries: {limit: 1, backoff: 10ms}";
    let script = "echo try $CORELANE_ATTEMPT; test $CORELANE_ATTEMPT = 2 || sleep 1000";
    let site = Site::new(&command("slow", more, script));
    let node = site.start(&["--worker"]);
    job(&node, &["run", "slow"]);
    eventually("the second try ends", LIMIT, || !runs(&node)[0].ends_with("ing"));
    assert_eq!(job(&node, &["logs", "1", "--attempt", "1"]), "try 1\n");
    assert_eq!(job(&node, &["logs", "1"]), "try 2\n");
    assert_eq!(processes_of(&site), 0);
}

/// `logs -f` of a job without runs prints when the next one is due, and then follows it.
#[test]
fn following_waits_for_the_first_run() {
    let site = Site::new(&command("a", "  schedule: \"@yearly\"", "echo at last"));
    let node = site.start(&["--worker"]);
    let none = message(&node, &["logs", "a"]).expect_err("it has not run");
    assert!(none.starts_with("corelane: a has not run yet; with -f"), "{none}");
    let mut follow = Command::new(binary());
    follow.args(["job", "logs", "-f", "a", "--server", &node.admin.to_string()]);
    let follow = follow.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut follow = follow.spawn().expect("it starts");
    let mut line = String::new();
    let errors = follow.stderr.take().expect("its standard error");
    BufReader::new(errors).read_line(&mut line).expect("a line");
    assert!(line.starts_with("corelane: waiting for a run of a: it is due at 20"), "{line}");
    job(&node, &["run", "a"]);
    let output = follow.wait_with_output().expect("its end");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "at last\n");
    assert!(output.status.success());
    let unknown = message(&node, &["logs", "-f", "aa"]).expect_err("a wrong name");
    assert_eq!(unknown, "corelane: there is no job 'aa'; did you mean a?\n");
    assert_eq!(message(&node, &["ls", "aa"]), Err(unknown));
    assert!(job(&node, &["ls", "default/a"]).contains("@yearly"));
}

/// `logs -f JOB` exits when the followed run ends, even if the history does not retain that run.
#[test]
fn following_stops_at_the_end_of_the_run() {
    let more = "  schedule: \"@yearly\"\n  successfulJobsHistoryLimit: 0";
    let script = "echo begun; until test -e DIR/go; do sleep 0.02; done";
    let site = Site::new(&command("a", more, script));
    let node = site.start(&["--worker"]);
    job(&node, &["run", "a"]);
    let mut follow = Command::new(binary());
    follow.args(["job", "logs", "-f", "a", "--server", &node.admin.to_string()]);
    let mut follow = follow.stdout(Stdio::piped()).spawn().expect("it starts");
    let mut line = String::new();
    BufReader::new(follow.stdout.take().expect("its output")).read_line(&mut line).expect("a line");
    assert_eq!(line, "begun\n");
    fs::write(site.0.join("go"), "").expect("write");
    eventually("it ends", LIMIT, || follow.try_wait().expect("its state").is_some());
}

/// `logs -f` follows a run through all its attempts.
#[test]
fn following_continues_with_the_next_attempt() {
    let more = "  schedule: \"@yearly\"\n  retries: {limit: 1, backoff: 1ms}";
    let script = "echo try $CORELANE_ATTEMPT; test $CORELANE_ATTEMPT = 2 && exit; \
        until test -e DIR/go; do sleep 0.02; done; exit 1";
    let site = Site::new(&command("a", more, script));
    let node = site.start(&["--worker"]);
    job(&node, &["run", "a"]);
    let mut follow = Command::new(binary());
    follow.args(["job", "logs", "-f", "a", "--server", &node.admin.to_string()]);
    let mut follow = follow.stdout(Stdio::piped()).spawn().expect("it starts");
    let mut message = BufReader::new(follow.stdout.take().expect("its output"));
    let (mut first, mut rest) = (String::new(), String::new());
    message.read_line(&mut first).expect("a line");
    fs::write(site.0.join("go"), "").expect("write");
    message.read_to_string(&mut rest).expect("its end");
    assert!(follow.wait().is_ok_and(|status| status.success()));
    assert_eq!((first.as_str(), rest.as_str()), ("try 1\n", "try 2\n"));
}

#[test]
fn a_job_with_items_has_the_results_of_all() {
    let more = "  schedule: \"@yearly\"\n  withItems: [x, y]";
    let site = Site::new(&command("a", more, "echo $CORELANE_ITEM; test $CORELANE_ITEM = y"));
    let node = site.start(&["--worker"]);
    assert_eq!(job(&node, &["run", "a"]), "2 runs, 1 to 2\n");
    eventually("both end", LIMIT, || runs(&node) == ["a Failed", "a Succeeded"]);
    let table = job(&node, &["ls"]);
    assert!(table.contains("1 Failed, 1 Succeeded"), "{table}");
    let output = run_with(node.admin, &["job", "logs", "a"], "");
    assert!(output.good && output.err.contains("run 2 is that of y"), "{output:?}");
}

/// When a job is cancelled, its child processes get time to clean up, even though their parent
/// shell exits on the first signal.
#[test]
fn a_cancelled_command_can_clean_up() {
    let script =
        "trap \"sleep 0.5; echo tidy; exit\" TERM; echo begun; while :; do sleep 0.02; done";
    let site = Site::new(&command("a", "  schedule: \"@yearly\"", "sh DIR/inner; true"));
    fs::write(site.0.join("inner"), script).expect("write");
    let node = site.start(&["--worker"]);
    job(&node, &["run", "a"]);
    eventually("it runs", LIMIT, || job(&node, &["logs", "a"]) == "begun\n");
    job(&node, &["cancel", "1"]);
    eventually("it ends", LIMIT, || runs(&node) == ["a Cancelled"]);
    let output = job(&node, &["logs", "a"]);
    assert!(output.ends_with("tidy\n"), "{output}");
    assert_eq!(processes_of(&site), 0);
}

/// HTTPS jobs trust exactly the CAs that the proxy trusts.
#[test]
#[ignore = "ci: slow"]
fn https_jobs_verify_certificates() {
    let (authority, stranger) = (Authority::new(), Authority::new());
    let upstream = Upstream::start();
    let front = |authority: &Authority| {
        let flags = authority.issue("front", "localhost").flags();
        let options =
            Options::default().arg("--https").arg("127.0.0.1:0").arg("--resp-tls").arg("off");
        let options = flags.into_iter().fold(options, Options::arg);
        Node::start_with(options.arg("--proxy").arg(format!("http://{}", upstream.addr)))
    };
    let (good, foreign) = (front(&authority), front(&stranger));
    let port = |node: &Node| {
        let output = node.output();
        let line =
            output.lines().find_map(|line| line.split_once("https listening on ")).expect("it");
        line.1.trim().rsplit(':').next().expect("a port").to_owned()
    };
    let request = |name: &str, node: &Node| {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec:\n  \
             schedule: \"@yearly\"\n  http: {{url: \"https://localhost:{}/bytes/3\"}}\n",
            port(node)
        )
    };
    let site = Site::new(&(request("good", &good) + &request("foreign", &foreign)));
    let node = site.start(&["--upstream-ca", &authority.file().display().to_string()]);
    for name in ["good", "foreign"] {
        job(&node, &["run", name]);
    }
    eventually("both end", LIMIT, || runs(&node) == ["good Succeeded", "foreign Failed"]);
    assert!(job(&node, &["logs", "good"]).starts_with("HTTP/1.1 200 OK\n"));
    assert!(job(&node, &["runs", "foreign"]).contains("certificate"), "{}", job(&node, &["runs"]));
    assert_eq!(upstream.requests(), 1);
}

/// An HTTP job with `direct: true` bypasses the node's routes.
#[test]
fn direct_requests_bypass_the_routes() {
    let upstream = Upstream::start();
    // The node takes `127.1` for a name. `getaddrinfo` resolves it without DNS or a hosts file.
    let url = format!("http://127.1:{}/bytes/3", upstream.addr.port());
    let request = |name: &str, is_direct: bool| {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec:\n  \
             schedule: \"@yearly\"\n  http: {{url: \"{url}\", direct: {is_direct}}}\n"
        )
    };
    let site = Site::new(&(request("direct", true) + &request("routed", false)));
    let node = site.start(&[]);

    for name in ["direct", "routed"] {
        job(&node, &["run", name]);
    }
    eventually("both end", LIMIT, || {
        let mut runs = runs(&node);
        runs.sort();
        runs == ["direct Succeeded", "routed Failed"]
    });
    assert_eq!(upstream.requests(), 1);
}

/// Counts the cgroups (v1 or v2) of the jobs of this test's node.
fn control_groups(site: &Site) -> usize {
    fn count(dir: &Path, mark: &str) -> usize {
        let inner = fs::read_dir(dir).into_iter().flatten().flatten();
        let dirs = inner.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
        dirs.map(|it| {
            usize::from(it.file_name().to_string_lossy().contains(mark)) + count(&it.path(), mark)
        })
        .sum()
    }
    count(Path::new("/sys/fs/cgroup"), &format!("{}-", identity(site)))
}

#[test]
#[ignore = "ci: needs root"]
fn cgroups_of_a_killed_node_are_removed_on_restart() {
    support::needs_root();
    let spec = command("a", "  schedule: \"@yearly\"", "echo begun; sleep 1000");
    let spec =
        spec.replace("sleep 1000\']", "sleep 1000\'], limits: {memory: 30Mi, processes: 50}");
    let site = Site::new(&spec);
    let mut node = site.start(&["--worker"]);
    job(&node, &["run", "a"]);
    eventually("it runs", LIMIT, || job(&node, &["logs", "a"]).contains("begun"));
    let output = job(&node, &["logs", "a"]);
    let is_limited = !output.contains("[corelane: without limits: ");
    assert_eq!(control_groups(&site) > 0, is_limited, "{output}");
    job(&node, &["pause", "a"]);
    node.signal(Signal::KILL);
    node.wait(LIMIT);
    assert_eq!(control_groups(&site) > 0, is_limited, "they outlive the node");
    site.write(&command("other", "  schedule: \"@yearly\"", "true"));
    let _node = site.start(&["--worker"]);
    eventually("they are gone", LIMIT, || control_groups(&site) == 0 && processes_of(&site) == 0);
}

/// A job's command runs as the configured user, and with resource limits if cgroups are available.
#[test]
#[ignore = "ci: needs root"]
fn a_command_has_its_user_and_its_limits() {
    support::needs_root();
    // The shell buffers the substituted output in memory, which exceeds the limit.
    let spec = r#"
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: a}
spec:
  schedule: "@yearly"
  command:
    argv: [sh, -c, "id -un; id -G; x=$(head -c 200000000 /dev/zero | tr '\\0' a); echo ${#x}"]
    directory: /
    user: nobody
    limits: {memory: 30Mi, processes: 50, cpu: 900m}
"#;
    let site = Site::new(spec);
    let node = site.start(&["--worker"]);
    job(&node, &["run", "a"]);
    eventually("it ends", LIMIT, || !runs(&node)[0].ends_with("ing"));
    let (message, table) = (job(&node, &["logs", "1"]), job(&node, &["runs"]));
    assert!(message.contains("nobody\n65534\n"), "{message}{table}");
    let is_limited = table.contains("no memory left (limits)");
    assert!(is_limited || message.contains("[corelane: without limits: "), "{message}{table}");
}

/// A node that cannot switch to a job's user reports this on apply and in the run's result.
#[test]
#[ignore = "ci: needs root"]
fn running_a_command_as_root_needs_a_root_node() {
    const SERVICE: u32 = 65_534;
    support::needs_root();
    let dir = Folder::new();
    let data = dir.path("data");
    fs::create_dir(&data).expect("a folder");
    std::os::unix::fs::chown(&data, Some(SERVICE), Some(SERVICE)).expect("give it away");
    let options = Options { user: Some(SERVICE), ..Options::default() };
    let options = options.arg("--worker").arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(options);
    let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\nspec:\n  schedule: \
        '@yearly'\n  command: {argv: [id], user: root}\n";
    let output = run_with(node.admin, &["apply", "-f", "-"], text);
    let reason =
        "only nodes that run as root can run commands as 'root'; this one runs as 'nobody'";
    assert!(output.good && output.err.contains(&format!("ScheduledJob a: {reason}")), "{output:?}");
    must(node.admin, &["job", "run", "a"]);
    eventually("it ends", LIMIT, || must(node.admin, &["job", "runs"]).contains(reason));
}
