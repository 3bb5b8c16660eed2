//! Tests of run parameters, and of values passed between steps.

use documents::schedule::Action;
use jobs::AttemptResult;
use jobs::Ending::Succeeded;

use super::harness::{Harness, WORKER, document, job};

fn inputs(harness: &Harness) -> String {
    let pairs = match &harness.running[0].spec.action {
        Action::Command(command) => &command.env,
        Action::Http(http) => &http.headers,
    };
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_graph_passes_on_only_declared_parameters() {
    let mut harness = Harness::new(&[
        job("load", "parameters: {DAY: today, MODE: fast}"),
        job("count", "dependsOn: [load], parameters: {ROWS: '0', TO: nobody}"),
        document(
            "ScheduledJob",
            "tell",
            "dependsOn: [count], http: {url: 'http://a/'}, parameters: {ALL_ROWS: ''}",
        ),
    ]);
    assert_eq!(harness.after(100_000), "", "nothing is scheduled");
    let mut start = |pairs: &[(&str, &str)]| {
        let parameters = pairs.iter().map(|(name, it)| ((*name).into(), (*it).into())).collect();
        harness
            .scheduler
            .run_with("load", &parameters, harness.now)
            .map(drop)
            .map_err(|error| error.to_string())
    };
    assert_eq!(
        start(&[("MODEE", "x")]),
        Err("load has no parameter 'MODEE'; did you mean MODE?".into())
    );
    assert!(start(&[("DAY", "\0")]).is_err_and(|error| error.contains("without NUL")));
    assert!(start(&[("DAY", "a\nb")]).is_err_and(|error| error.contains("as a header")));
    assert_eq!(start(&[("DAY", "$(date)"), ("TO", "ada")]), Ok(()));
    harness.fail_over();
    harness.after(0);
    assert_eq!(inputs(&harness), "DAY=$(date) MODE=fast");
    harness.end_with("load", Succeeded, &[("ROWS", "7"), ("LD_PRELOAD", "x"), ("ALL_ROWS", "1")]);
    assert_eq!(inputs(&harness), "DAY=$(date) MODE=fast ROWS=7 TO=ada");
    harness.end_with("count", Succeeded, &[("ALL_ROWS", "8")]);
    assert_eq!(
        inputs(&harness),
        "corelane-param-ALL-ROWS=8 corelane-param-DAY=$(date) corelane-param-MODE=fast"
    );
}

#[test]
#[ignore = "ci: slow"]
fn a_large_graph_runs_in_order_and_trims_its_history() {
    const STEPS: usize = 120;
    let step = |n: usize| {
        job(&format!("s{n}"), &format!("successfulJobsHistoryLimit: 1, dependsOn: [s{}]", n - 1))
    };
    let first = job("s0", "successfulJobsHistoryLimit: 1");
    let mut harness =
        Harness::new(&[first].into_iter().chain((1..STEPS).map(step)).collect::<Vec<_>>());
    for _ in 0..2 {
        let mut running = harness.run("s0");
        for n in 0..STEPS {
            assert_eq!(running, format!("s{n}"));
            running = harness.end(&running, Succeeded);
        }
        assert_eq!(harness.scheduler.run_list(None).len(), STEPS);
    }
}

#[test]
fn items_share_the_parameters_of_their_first_run() {
    let fields = "parameters: {DAY: today}, withItems: [x, y], maxActiveRuns: 1, successfulJobsHistoryLimit: 0";
    let mut harness = Harness::new(&[job("a", fields)]);
    let parameters = [("DAY".into(), "monday".into())].into();
    harness.scheduler.run_with("a", &parameters, harness.now).expect("two runs");
    harness.after(0);
    harness.end("a", Succeeded);
    harness.fail_over();
    harness.end("a", jobs::Ending::Failed);
    harness.scheduler.run_again(jobs::RunId(2), harness.now).expect("a failed run");
    harness.after(0);
    assert_eq!(inputs(&harness), "DAY=monday");
    harness.end("a", Succeeded);
    assert!(harness.scheduler.run_list(None).is_empty());
}

#[test]
fn a_step_gets_a_masked_value_only_if_its_source_allows_it() {
    for (key, is_allowed, state, next) in [
        ("FILE", false, "Failed", ""),
        ("FILE", true, "Succeeded", "upload"),
        ("UNUSED", false, "Succeeded", "upload"),
    ] {
        let upload = job("upload", "dependsOn: [dump], parameters: {FILE: ''}");
        let dump = job("dump", &format!("allowMaskedOutputs: {is_allowed}"));
        let mut harness = Harness::new(&[dump, upload]);
        harness.run("dump");
        let result = AttemptResult {
            outputs: [(key.into(), "/srv/***.sql".into())].into(),
            masked_outputs: [key.into()].into(),
            ..AttemptResult::new(harness.running.remove(0).token, Succeeded, "")
        };
        harness.scheduler.report_result(WORKER, result, harness.now);
        assert_eq!(harness.after(0), next);
        let dump = &harness.scheduler.run_list(Some("dump"))[0];
        assert_eq!((&*dump.state, dump.detail.starts_with(key)), (state, next.is_empty()));
        assert_eq!(dump.detail.contains("allowMaskedOutputs"), next.is_empty());
    }
}
