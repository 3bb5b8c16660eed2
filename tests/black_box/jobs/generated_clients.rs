//! Validates the OpenAPI document, and uses clients that are generated from it against a node.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use support::commands::apply;
use support::http_node::Folder;
use support::{http, root, tools};

use super::cluster::{command, start};

const LIMIT: Duration = Duration::from_secs(300);

/// Runs a program in `directory`, and returns its output. The arguments contain no blanks.
fn run(directory: &Path, program: &Path, arguments: &str) -> String {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).current_dir(directory).env("NO_PROXY", "*");
    tools::must(&mut command, LIMIT)
}

#[test]
#[ignore = "ci: needs Python"]
fn generated_clients_enqueue_and_read_tasks() {
    let dir = Folder::new();
    let node = start(&dir, "data", &[]);
    apply(node.admin, &command("mail", "", "true"));
    let token = fs::read_to_string(dir.path("data/admin.token")).expect("a token");
    let server = format!("http://{} {}", node.admin, token.trim());

    let work = dir.path("clients");
    fs::create_dir(&work).expect("a folder");
    let (_, _, document) = http::get(node.admin, "/api/v1/openapi.json");
    fs::write(work.join("openapi.json"), document).expect("a file");
    fs::write(work.join("generator.yaml"), "post_hooks: []").expect("a file");
    for script in ["generated_client.py", "generated_client.mts"] {
        fs::copy(root().join("tests/clients").join(script), work.join(script)).expect("a copy");
    }

    let python = |arguments: &str| run(&work, &tools::python(), arguments);
    python("-m openapi_spec_validator openapi.json");
    python(
        "-m openapi_python_client generate --path openapi.json --config generator.yaml \
         --meta none --output-path corelane_client --fail-on-warning",
    );
    assert_eq!(python(&format!("generated_client.py {server}")).trim(), "from-python Waiting");

    std::os::unix::fs::symlink(tools::node_modules(), work.join("node_modules")).expect("a link");
    let node_js = |arguments: &str| run(&work, Path::new("node"), arguments);
    node_js("node_modules/openapi-typescript/bin/cli.js openapi.json -o api.d.ts");
    node_js(
        "node_modules/typescript/bin/tsc --strict --skipLibCheck --target esnext --module nodenext \
         --types node generated_client.mts",
    );
    let output = node_js(&format!("generated_client.mjs {server}"));
    assert_eq!(output.trim(), "from-typescript Waiting");

    // The shop's program has its types from the document, too.
    fs::copy(root().join("examples/shop/newsletter.mjs"), work.join("newsletter.mjs"))
        .expect("a copy");
    node_js(
        "node_modules/typescript/bin/tsc --noEmit --strict --allowJs --checkJs --skipLibCheck \
         --target esnext --module nodenext --types node newsletter.mjs",
    );
}
