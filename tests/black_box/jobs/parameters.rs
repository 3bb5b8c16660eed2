//! Job parameters, pools and API pagination on a single node.

use serde_json::Value;
use support::commands::{apply, must, refused, run_with};
use support::control_api::ControlApi;
use support::eventually;
use support::http_client::HttpClient;
use support::http_node::Folder;

use super::cluster::{SOON, command, start, states, workers};

#[test]
fn parameters_and_values_reach_commands_as_text() {
    let dir = Folder::new();
    let node = start(&dir, "a", &["--worker"]);
    let load =
        command("load", "parameters: {DAY: today}", "echo \"ROWS=7 on $DAY\" > $CORELANE_OUTPUT");
    let report =
        command("report", "dependsOn: [load]\n  parameters: {ROWS: none}", "echo \"$ROWS\"");
    apply(node.admin, &(load + &report));
    eventually("the worker is there", SOON, || workers(&node).len() == 1);
    assert!(must(node.admin, &["job", "ls", "load"]).contains("on request"));
    assert!(
        refused(node.admin, &["job", "run", "load", "--param", "DAYS=x"])
            .contains("has no parameter 'DAYS'")
    );
    must(node.admin, &["job", "run", "load", "--param", "DAY=$(id); a=b"]);
    eventually("the graph ends", SOON, || states(&node, "report") == ["Succeeded"]);
    assert_eq!(must(node.admin, &["job", "logs", "report"]), "7 on $(id); a=b\n");
}

#[test]
fn the_api_paginates_and_deduplicates_submissions() {
    let dir = Folder::new();
    let mut node = start(&dir, "a", &["--worker"]);
    let pool =
        "apiVersion: corelane.dev/v1\nkind: JobPool\nmetadata: {name: db}\nspec: {slots: 0}\n";
    let jobs = command("a", "pool: db", "true")
        + &command("b", "pool: db\n  schedule: '0 0 1 1 *'\n  suspend: true", "true");
    let warnings = run_with(node.admin, &["apply", "-f", "-"], &jobs).err;
    assert!(warnings.contains("needs JobPool default/db, which does not exist"), "{warnings}");
    apply(node.admin, pool);
    let token = std::fs::read_to_string(dir.path("a/admin.token")).expect("the token");
    let submit = |node: &support::Node, job: &str| {
        eventually("the worker is there", SOON, || workers(node).len() == 1);
        let (body, mut client) = (format!(r#"{{"run":"{job}"}}"#), HttpClient::connect(node.admin));
        client.send(format!(
            "POST /api/v1/jobs HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\
             Idempotency-Key: one\r\nContent-Length: {}\r\n\r\n{body}",
            token.trim(),
            body.len()
        ));
        let response = client.response();
        (response.status, response.text())
    };
    assert_eq!(submit(&node, "a"), (200, "{\"runs\":[1]}\n".into()));
    super::cluster::kill(&mut node);
    let node = start(&dir, "a", &["--worker"]);
    assert_eq!(submit(&node, "a"), (200, "{\"runs\":[1]}\n".into()));
    assert_eq!(submit(&node, "b").0, 422);

    must(node.admin, &["job", "backfill", "b", "--from", "2001-01-01", "--to", "2003-01-01"]);
    let api = ControlApi::new(node.admin, &dir.path("a"));
    let page = |query: &str, list: &str, field: &str| {
        let page = api.get(&format!("/api/v1/jobs{query}")).expect("a page");
        let items: Value =
            page[list].as_array().expect("a list").iter().map(|it| it[field].clone()).collect();
        format!("{items} {}", page["next"])
    };
    assert_eq!(page("?limit=1", "jobs", "name"), r#"["a"] "a""#);
    assert_eq!(page("?after=a", "jobs", "name"), r#"["b"] null"#);
    assert_eq!(page("/runs?limit=3&state=Waiting", "runs", "run"), "[4,3,2] 2");
    assert_eq!(page("/runs?limit=3&before=2", "runs", "run"), "[1] null");
    assert_eq!(page("/runs?graph=3&job=b", "runs", "run"), "[3] null");
    eventually("all wait for the pool", SOON, || page("/pools", "pools", "waiting") == "[4] null");
    assert_eq!(must(node.admin, &["job", "backfill", "b", "--cancel"]), "cancelled runs of b: 3\n");
    assert_eq!(page("/runs", "runs", "run"), "[1] null");
    apply(node.admin, &pool.replace("slots: 0", "slots: 1"));
    eventually("the pool opens", SOON, || states(&node, "a") == ["Succeeded"]);
}

#[test]
fn waiting_for_a_backfill_ends_when_its_job_is_deleted() {
    let dir = Folder::new();
    let node = start(&dir, "a", &["--worker"]);
    let job = command("etl", "schedule: '0 0 1 1 *'", "exec sleep 600");
    apply(node.admin, &job);
    eventually("the worker is there", SOON, || workers(&node).len() == 1);

    let admin = node.admin;
    let args = ["job", "backfill", "etl", "--from", "2020-01-01", "--to", "2020-01-01", "--wait"];
    let backfill = std::thread::spawn(move || run_with(admin, &args, ""));
    eventually("the run has started", SOON, || states(&node, "etl") == ["Running"]);
    assert!(run_with(admin, &["delete", "-f", "-"], &job).good);

    let output = backfill.join().expect("the command ends");
    assert!(!output.good && output.err.contains("etl"), "{output:?}");
    assert!(!output.err.contains("waiting for the node"), "{output:?}");
}
