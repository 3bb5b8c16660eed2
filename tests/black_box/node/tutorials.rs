//! Runs the tutorials of the manual, and checks the results that their comments promise.

use std::process::Output;

use support::{root, tools};

use super::manual::{LEFT, blocks, check, page, paste};

/// The command with which each tutorial enters its working directory.
const ENTER: &str = "cd \"$(mktemp -d)\"\n";

fn commands(tutorial: &str) -> String {
    blocks(&page(&format!("docs/tutorials/{tutorial}.md")), "sh").concat()
}

/// Runs a tutorial's commands with the shop's packages in place, because they have no network.
#[track_caller]
fn follow(commands: &str) -> Output {
    assert!(commands.contains(ENTER), "{commands}");
    let link_packages = format!("{ENTER}ln -s '{}' venv\n", tools::shop_packages().display());
    let commands = commands.replace(ENTER, &link_packages);

    let examples = root().join("examples");
    let setup = format!("export TMPDIR=$PWD; ln -s '{}' examples", examples.display());
    let output = paste(&format!("{setup}\n{commands}{LEFT}"));
    check(&output, &["left: 0\n"]);
    output
}

#[test]
#[ignore = "ci: needs Python"]
fn a_site_in_front_of_the_shop() {
    let output = follow(&commands("site"));
    check(&output, &["<h1>Shop</h1>", "content-encoding: ", "{\"likes\":1}"]);
    check(&output, &["\n403\n403\n403\n429\n", "\n502\n", "\n200\n"]);
}

#[test]
#[ignore = "ci: needs Python"]
fn the_cart_survives_the_switch_from_redis_and_back() {
    let carts = "{\"products\": [\"tea\"]}\n\
        {\"products\": [\"tea\"]}\n\
        server_name:corelane\r\n\
        {\"products\": [\"tea\", \"mug\"]}\n\
        {\"products\": [\"tea\", \"mug\", \"coffee\"]}\n";
    check(&follow(&commands("redis")), &[carts]);
}

#[test]
#[ignore = "ci: needs Python"]
fn tasks_wait_for_their_handler() {
    let output = follow(&commands("tasks"));
    check(&output, &["Dear ann, you owe $5.", "order-2", "Dear bob, you owe $5."]);
    check(&output, &["\n202\n202\n401\n", "paid: order 2\n"]);
}

#[test]
#[ignore = "ci: needs Python"]
fn a_nightly_pipeline_is_repaired_and_backfilled() {
    // A scheduled run would change the numbers of the runs, if the test ran at its time.
    let commands = commands("pipeline").replace("  timeZone:", "  suspend: true\n  timeZone:");
    let nights = "2026-01-01T01:00:00Z.json\n\
        2026-01-02T01:00:00Z.json\n\
        2026-01-03T01:00:00Z.json\n";

    let output = follow(&commands);
    check(
        &output,
        &["archive failed", "{\"ann\": 14, \"bob\": 12}", ".json\n\nreports:\n", nights],
    );
}
