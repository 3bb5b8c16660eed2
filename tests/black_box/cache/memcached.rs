//! The memcached port: its responses, real clients, and the keys that it shares with Redis clients.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use support::daemon::Daemon;
use support::http_node::Folder;
use support::node::binary;
use support::peer::free_address;
use support::{Client, Node, Options, root, tools};

use super::lasting_settings::durable;

const LIMIT: Duration = Duration::from_secs(60);

/// Sends text requests on a new connection, and returns their responses.
#[track_caller]
pub(super) fn ask(address: SocketAddr, requests: &str) -> String {
    let mut client = Client::connect(address);
    client.send(format!("{requests}quit\r\n").as_bytes());
    String::from_utf8_lossy(&client.until_closed()).into_owned()
}

fn start(options: Options) -> (Node, SocketAddr) {
    let address = free_address();
    (Node::start_with(options.arg("--memcached").arg(address.to_string())), address)
}

#[test]
#[ignore = "ci: needs memcached"]
fn responses_are_those_of_memcached() {
    let (dir, peer) = (Folder::new(), free_address());
    let mut memcached = Command::new("memcached");
    memcached.args(["-u", "nobody", "-l", "127.0.0.1", "-p", &peer.port().to_string()]);
    let _peer = Daemon::start(&mut memcached, dir.path("log"), &[peer]);
    let (_node, address) = start(Options::default());
    for requests in [
        "set a 4294967295 0 2|hi|add a 0 0 1|x|replace b 0 0 1|x|append a 0 0 1|!|get a b a",
        "set n 1 0 20|18446744073709551615|incr n 2|decr n 5|incr a 1|incr b 1|incr n x",
        "touch a 100|touch b 1|gat -1 a|get a|delete n|delete n|cas n 0 0 1 1|x",
        "set q 0 0 1 noreply|x|prepend q 0 0 1 noreply|y|get q|get|nonsense|set q 0 0 1|xyz",
        "ms m 2 F5 T100|hi|mg m s v f k Oab|mg none v q|mn|ms m 1 MA|!|mg m v|ms m 1 ME|x",
        "md m I|mg m v|mg m v|md m q|md m|mg fresh N30 s|mg fresh s|ma c N0 J7 v|ma c MD D2 v",
    ] {
        let requests = format!("{requests}|").replace('|', "\r\n");
        assert_eq!(ask(address, &requests), ask(peer, &requests), "{requests}");
    }
}

#[test]
#[ignore = "ci: needs memccapable"]
fn real_clients_work() {
    let (_node, address) = start(Options::default().arg("--memcached-flush-all"));
    let (port, clients) = (address.port().to_string(), root().join("tests/clients"));
    tools::must(
        Command::new("memccapable").args(["-h", "127.0.0.1", "-t", "30", "-p", &port]),
        LIMIT,
    );
    let script = clients.join("pymemcache_client.py");
    tools::must(Command::new(tools::python()).arg(script).arg(&port), LIMIT);
    tools::must(Command::new("ruby").arg(clients.join("dalli.rb")).arg(&port), LIMIT);
}

#[test]
fn any_redis_write_invalidates_a_cas_token() {
    let (node, address) = start(Options::default());
    for write in ["SET k 1", "APPEND k 0", "INCR k", "EXPIRE k 100", "SETBIT k 9 1"] {
        let reply = ask(address, "set k 3 0 1\r\n1\r\ngets k\r\n");
        let token = reply.split_whitespace().nth(5).expect("a token");
        assert_eq!(node.client().call("GET k").text(), "1");
        assert!(!node.client().call(write).is_error());
        assert_eq!(ask(address, &format!("cas k 0 0 1 {token}\r\n2\r\n")), "EXISTS\r\n", "{write}");
    }
    node.client().call("RPUSH queue job");
    assert!(ask(address, "flush_all\r\n").starts_with("CLIENT_ERROR"));
    assert_eq!(node.client().call("LLEN queue").int(), 1);
}

#[test]
#[ignore = "ci: slow"]
fn flags_and_tokens_survive_a_crash_and_a_backup() {
    let dir = Folder::new();
    let (node, address) = start(durable(&dir));
    ask(address, "set early 5 0 1\r\na\r\ngets early\r\n");
    node.client().call("SAVE");
    ask(address, "set late 6 1000 1\r\nb\r\n");
    let items = ask(address, "gets early late\r\n");
    assert!(items.starts_with("VALUE early 5 1 ") && items.contains("VALUE late 6 1 "), "{items}");
    drop(node);

    let (node, address) = start(durable(&dir).arg("--shards").arg("3"));
    assert_eq!(ask(address, "gets early late\r\n"), items);
    let ((other, copy), file) = (start(Options::default()), dir.path("keys.rdb"));
    for (command, flag, node) in [("export", "--from", &node), ("import", "--to", &other)] {
        let address = node.resp.to_string();
        tools::must(Command::new(binary()).args([command, flag, &address]).arg(&file), LIMIT);
    }
    assert_eq!(ask(copy, "gets early late\r\n"), items);
}

#[test]
fn a_redis_password_also_guards_the_port() {
    let options = Options { password: Some("secret".into()), ..Options::default() };
    let (node, address) = start(options.clone().arg("--maxmemory-policy").arg("allkeys-lru"));
    let refused = |requests: &str| {
        let mut client = Client::connect(address);
        client.send(requests.as_bytes());
        client.stream.shutdown(std::net::Shutdown::Write).expect("end the requests");
        client.until_closed().starts_with(b"CLIENT_ERROR")
    };
    assert!(refused("get k\r\n") && refused("set auth 0 0 9\r\napp wrong\r\n"));
    assert_eq!(ask(address, "set auth 0 0 10\r\napp secret\r\nget k\r\n"), "STORED\r\nEND\r\n");
    let mut redis = Client::connect(node.resp);
    redis.call("AUTH secret");
    assert!(redis.call("INFO memory").text().contains("maxmemory_policy:allkeys-lru"));
    assert_eq!(redis.call("ACL SETUSER app on >secret ~* +get +set").text(), "OK");
    let responses =
        ask(address, "set auth 0 0 10\r\napp secret\r\nset k 0 0 1\r\nv\r\ndelete k\r\n");
    assert!(responses.starts_with("STORED\r\nSTORED\r\nSERVER_ERROR"), "{responses}");
    let (_node, address) = start(options.arg("--memcached-no-auth"));
    assert_eq!(ask(address, "get k\r\n"), "END\r\n");
    let error = Node::try_start(Options::default().arg("--memcached").arg("0.0.0.0:0")).err();
    assert!(error.is_some_and(|text| text.contains("--memcached-no-auth")));
}

#[test]
fn an_item_that_cannot_fit_into_maxmemory_is_rejected() {
    let (node, address) = start(Options::default());
    let limit = node.info("used_memory").parse::<u64>().expect("a number") + 500_000;
    assert!(!node.client().call(&format!("CONFIG SET maxmemory {limit}")).is_error());

    let response = ask(address, &format!("set page 0 0 900000\r\n{}\r\n", "v".repeat(900_000)));

    assert!(response.starts_with("SERVER_ERROR out of memory"), "{response}");
}
