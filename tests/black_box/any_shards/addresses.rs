//! CONFIG SET bind changes the RESP listeners before it replies.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use support::resp::Value;
use support::{Client, Node, eventually};

const SECOND: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

fn addresses_come_and_go(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let second = SocketAddr::new(SECOND, node.resp.port());
    assert!(Client::try_connect(second).is_err(), "nobody listens there yet");
    for round in 0..3 {
        assert_eq!(client.command(&["CONFIG", "SET", "bind", "127.0.0.1 127.0.0.2"]), Value::ok());
        let mut other = Client::connect(second);
        assert_eq!(other.call("PING").text(), "PONG", "round {round}");
        assert_eq!(client.command(&["CONFIG", "SET", "bind", "127.0.0.1"]), Value::ok());
        eventually("nobody listens there", Duration::from_secs(10), || {
            Client::try_connect(second).is_err()
        });
        assert_eq!(other.call("PING").text(), "PONG", "who has connected stays");
    }
    // The original address can be removed, too.
    assert_eq!(client.command(&["CONFIG", "SET", "bind", "127.0.0.2"]), Value::ok());
    assert_eq!(Client::connect(second).call("PING").text(), "PONG");
    eventually("nobody listens there", Duration::from_secs(10), || {
        Client::try_connect(node.resp).is_err()
    });
}

/// A rejected CONFIG SET changes no setting.
fn wrong_addresses_are_refused(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let taken = std::net::TcpListener::bind((SECOND, node.resp.port())).expect("a free port");
    for (bind, reason) in [
        ("", "Failed to bind"),
        ("127.0.0.1 nowhere", "Failed to bind"),
        ("127.0.0.1 0.0.0.0", "needs a password"),
        ("*", "needs a password"),
        ("127.0.0.1 127.0.0.2", "in use"),
    ] {
        let reply = client.command(&["CONFIG", "SET", "maxclients", "99", "bind", bind]);
        assert!(reply.text().contains(reason), "{bind:?}: {reply:?}");
    }
    // An optional address that cannot be bound is skipped.
    let optional = "127.0.0.1 -127.0.0.2";
    assert_eq!(client.command(&["CONFIG", "SET", "bind", optional]), Value::ok());
    let mut config_get = |name| client.call(&format!("CONFIG GET {name}")).items()[1].text();
    assert_eq!(config_get("bind"), optional);
    assert_ne!(config_get("maxclients"), "99");
    assert_eq!(Client::connect(node.resp).call("PING").text(), "PONG");
    drop(taken);
}

fn ipv6_has_the_same_port(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let there = SocketAddr::new(IpAddr::V6(Ipv6Addr::LOCALHOST), node.resp.port());
    assert_eq!(client.command(&["CONFIG", "SET", "bind", "127.0.0.1 ::1"]), Value::ok());
    assert_eq!(Client::connect(there).call("PING").text(), "PONG");
}

/// Checks that pipelined `CONFIG SET bind` commands all take effect, although the shard that owns
/// the listeners sees the new settings only after the whole pipeline.
fn changes_follow_each_other_at_once(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let second = SocketAddr::new(SECOND, node.resp.port());
    let both = "CONFIG SET bind '127.0.0.1 127.0.0.2'\r\n";
    let one = "CONFIG SET bind 127.0.0.1\r\n";
    let wrong = "CONFIG SET bind 127.0.0.3 maxclients none\r\n";
    for (requests, listens) in [
        ([both, wrong, "PING\r\n"], true),
        ([one, both, one], false),
        ([both, one, both], true),
        ([one, "PING\r\n", "PING\r\n"], false),
    ] {
        client.send(requests.concat().as_bytes());
        requests.iter().for_each(|_| drop(client.reply()));
        eventually(&format!("{listens} after {requests:?}"), Duration::from_secs(10), || {
            Client::try_connect(second).is_ok() == listens
        });
        if listens {
            assert_eq!(Client::connect(second).call("PING").text(), "PONG", "{requests:?}");
        }
    }
    let third = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3)), node.resp.port());
    assert!(Client::try_connect(third).is_err(), "what was refused has left nothing open");
}

/// An optional address that failed to bind is bound again when it becomes required.
fn an_optional_address_can_become_a_required_one(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let second = SocketAddr::new(SECOND, node.resp.port());
    let taken = std::net::TcpListener::bind(second).expect("a free port");
    assert_eq!(client.command(&["CONFIG", "SET", "bind", "127.0.0.1 -127.0.0.2"]), Value::ok());
    drop(taken);
    // Children that other tests fork hold a copy of the listener until their exec.
    eventually("nobody listens there", Duration::from_secs(5), || {
        Client::try_connect(second).is_err()
    });
    assert_eq!(client.command(&["CONFIG", "SET", "bind", "127.0.0.1 127.0.0.2"]), Value::ok());
    assert_eq!(Client::connect(second).call("PING").text(), "PONG");
}

on_each_driver!(
    changes_follow_each_other_at_once,
    an_optional_address_can_become_a_required_one,
    addresses_come_and_go,
    wrong_addresses_are_refused,
    #[ignore = "ci: needs IPv6"]
    ipv6_has_the_same_port,
);
