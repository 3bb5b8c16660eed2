//! A connection that NTLM has authenticated stays with its client on each hop of the mesh.

use std::cell::Cell;
use std::io;

use support::commands::apply;
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::http_server::{Line, ScriptRequest, Upstream};
use support::sidecar::Sidecar;

use super::{await_status, cluster};

/// Authenticates the connection, each of which has its own thread.
fn intranet(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    thread_local!(static IS_ANN: Cell<bool> = const { Cell::new(false) });

    if request.field("authorization").is_some() {
        IS_ANN.set(true);
    }
    line.whole(if IS_ANN.get() { b"ann" } else { b"nobody" })
}

#[test]
#[ignore = "ci: slow"]
fn no_hop_gives_an_authenticated_connection_to_another_client() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = Upstream::with(([127, 0, 0, 1], 0).into(), intranet);
    let flags = format!("--port 80:{}/http", program.addr.port());
    let _api = Sidecar::start(&node, "shop/api", &flags);
    let web = Sidecar::start(&node, "shop/web", "--upstream 0=api");
    apply(
        node.admin,
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: in, namespace: shop}\n\
         spec: {rules: [{backendRefs: [{name: api, port: 80}]}]}\n",
    );

    for entry in [web.upstream("shop/api"), node.http[0]] {
        await_status(entry, "/", 200);
        let expect_strangers = || {
            for _ in 0..8 {
                assert_eq!(HttpClient::connect(entry).get("/").text(), "nobody", "at {entry}");
            }
        };

        let mut ann = HttpClient::connect(entry);
        ann.send("GET / HTTP/1.1\r\nHost: api\r\nAuthorization: NTLM YW5u\r\n\r\n");
        assert_eq!(ann.response().text(), "ann");
        expect_strangers();
        assert_eq!(ann.get("/").text(), "ann", "at {entry}");

        drop(ann);
        expect_strangers();
    }
}
