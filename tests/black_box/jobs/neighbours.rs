//! Jobs that exhaust a resource do not harm the node's other systems.

use support::commands::{apply, must};
use support::eventually;
use support::http_node::Folder;

use super::cluster::{SOON, command, start, states};

#[test]
fn commands_are_killed_before_their_node() {
    let dir = Folder::new();
    let node = start(&dir, "a", &["--worker"]);
    let node_score = || std::fs::read_to_string(format!("/proc/{}/oom_score_adj", node.pid()));
    let before = node_score().expect("a score");

    let script = "until grep -qx 1000 /proc/$$/oom_score_adj; do sleep 0.01; done";
    apply(node.admin, &command("resize", "", script));
    must(node.admin, &["job", "run", "resize"]);

    eventually("the command has the score", SOON, || states(&node, "resize") == ["Succeeded"]);
    assert_eq!(node_score().expect("a score"), before);
}
