//! A node with very many long values stays far below the kernel's limit of memory mappings.

use std::time::Duration;

use support::resp::{self, Value};
use support::{Client, Node, Options, eventually};

/// More values than a node unmaps one by one. They are sparse, so each takes one page.
const VALUES: usize = 24_000;
const OFFSET: &str = "1100000";

fn run(
    client: &mut Client,
    numbers: impl Iterator<Item = usize>,
    command: &str,
    args: &[&str],
) -> Vec<Value> {
    let (numbers, mut replies) = (Vec::from_iter(numbers), Vec::new());
    for batch in numbers.chunks(500) {
        let request = |n: &usize| resp::request(&[&[command, &format!("{{a}}{n}")], args].concat());
        client.send(&batch.iter().flat_map(request).collect::<Vec<u8>>());
        replies.extend(client.replies(batch.len()));
    }
    replies
}

#[test]
#[ignore = "ci: slow"]
fn deleted_values_leave_no_holes_and_no_bytes() {
    let node = Node::start_with(Options::default().arg("--durability").arg("none"));
    let mut client = node.client();
    let mappings = || {
        std::fs::read_to_string(format!("/proc/{}/maps", node.pid())).expect("maps").lines().count()
    };
    let before = mappings();
    run(&mut client, 0..VALUES, "SETRANGE", &[OFFSET, "x"]);
    let deleted = run(&mut client, (0..VALUES).step_by(2), "DEL", &[]);
    assert!(deleted.iter().all(|reply| reply.int() == 1));
    let is_released = || node.info("lazyfree_pending_objects") == "0";
    eventually("the values are released", Duration::from_mins(3), is_released);
    assert!(mappings() < before + VALUES / 8, "{} mappings", mappings());

    run(&mut client, (0..200).step_by(2), "SETRANGE", &["1100001", "y"]);
    let old_bytes = run(&mut client, (0..200).step_by(2), "BITCOUNT", &["1099000", OFFSET]);
    assert!(old_bytes.iter().all(|reply| reply.int() == 0), "reused addresses hold zeros");
    assert_eq!(client.call("SETRANGE {a}1 5000000 z").int(), 5_000_001);
    assert_eq!(client.call("BITCOUNT {a}1").int(), 4 + 5, "a value keeps its bytes when it grows");
}
