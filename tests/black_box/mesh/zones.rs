//! Tests of calls that stay in the caller's zone.

use support::commands::{apply, must};
use support::eventually;
use support::http_node::Folder;
use support::sidecar::{LIMIT, Sidecar};

use super::{await_status, cluster, instance, try_get};

#[test]
#[ignore = "ci: slow"]
fn calls_prefer_the_zone_of_the_caller_and_spill_over() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (near_program, near) = instance(&node, "api", "--zone a");
    let (far_program, _far) = instance(&node, "api", "--zone b");
    let web = Sidecar::start(&node, "web", "--upstream 0=api --zone a");
    await_status(web.upstream("api"), "/head", 200);
    let served_far = || far_program.requests();
    let reaches_far = || {
        let before = served_far();
        (0..30).for_each(|_| drop(try_get(web.upstream("api"), "/head")));
        served_far() > before
    };
    eventually("both zones get calls", LIMIT, reaches_far);
    assert!(must(node.admin, &["get", "instances", "-o", "yaml"]).contains("zone: b"));

    apply(
        node.admin,
        "apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: api}\n\
         spec: {targetRefs: [{kind: Service, name: api}], preferZone: {}}\n",
    );
    eventually("calls stay in the zone", LIMIT, || !reaches_far());
    await_status(web.upstream("api"), "/head", 200);
    drop((near, near_program));
    eventually("calls spill over", LIMIT, reaches_far);
}
