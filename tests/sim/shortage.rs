//! The input of Redis clients on a node that has no room left.

mod transactions;

use driver::sim::FaultRates;
use shards::room::{Room, with_source};
use shards::settings::Settings;

use super::node::Node;

/// The bytes that the network holds for a client that does not read.
const WINDOW_BYTES: usize = 1 << 20;

fn no_room() -> Option<Room> {
    Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

fn set(key: &str, len: usize) -> String {
    format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${len}\r\n{}\r\n", key.len(), "v".repeat(len))
}

struct Scene {
    node: Node,
}

impl Scene {
    fn new(shards: u16) -> Self {
        let rates = FaultRates {
            window: WINDOW_BYTES,
            buffers: 256,
            cut_reads: 0,
            cut_sends: 0,
            late_reads: 0,
            sends_at_once: false,
        };

        Self { node: Node::new(shards, 1, Settings::default(), rates, 1, None) }
    }

    fn connect(&mut self) -> usize {
        self.node.net.borrow_mut().connect().unwrap()
    }

    fn settle(&mut self) {
        loop {
            let moving: Vec<_> = self.node.net.borrow().moving().collect();
            for (link, way) in &moving {
                self.node.net.borrow_mut().deliver(*link, *way, usize::MAX);
            }

            match (0..self.node.len()).find(|shard| self.node.is_runnable(*shard)) {
                Some(shard) => _ = self.node.step(shard),
                None if moving.is_empty() => return,
                None => {}
            }
        }
    }

    fn send(&mut self, link: usize, input: &str) {
        self.node.net.borrow_mut().write(link, input.as_bytes());
        self.settle();
    }

    /// Reads until the node has nothing more to send.
    fn read(&mut self, link: usize) -> String {
        let mut bytes = Vec::new();

        loop {
            let len = bytes.len();
            self.node.net.borrow_mut().read(link, usize::MAX, &mut bytes);
            if bytes.len() == len {
                return String::from_utf8(bytes).unwrap();
            }
            self.settle();
        }
    }

    fn ask(&mut self, link: usize, input: &str) -> String {
        self.send(link, input);
        self.read(link)
    }
}

#[test]
fn a_paused_client_whose_input_does_not_fit_gets_the_replies_of_its_writes() {
    for shards in [1, 3] {
        let mut scene = Scene::new(shards);
        let operator = scene.connect();
        let client = scene.connect();
        let long_value = format!("SETRANGE long {} v\r\n", 2 * WINDOW_BYTES);
        assert!(scene.ask(operator, &long_value).starts_with(':'));

        // The reply of the write waits behind one that the client has not read.
        scene.send(client, "GET long\r\nINCR n\r\nCLIENT PAUSE 100000 WRITE\r\nINCR n\r\n");
        with_source(no_room, || scene.send(client, &"INCR n\r\n".repeat(50_000)));

        let replies = scene.read(client);
        assert!(
            replies.ends_with("v\r\n:1\r\n+OK\r\n"),
            "{shards} shards: {} bytes",
            replies.len()
        );
        assert_eq!(scene.ask(operator, "CLIENT UNPAUSE\r\n"), "+OK\r\n");
        assert_eq!(scene.ask(operator, "GET n\r\n"), "$1\r\n1\r\n", "the client has been ended");
    }
}

#[test]
fn a_transaction_does_not_remove_what_it_could_not_read() {
    // With several shards, the transaction runs in a group, or with locks if it watches a key.
    for (shards, watch) in [(1, ""), (3, ""), (3, "WATCH w\r\n")] {
        let mut scene = Scene::new(shards);
        let client = scene.connect();

        for key in ["a", "b", "c"] {
            scene.ask(client, &format!("RPUSH {key} {}\r\n", "v".repeat(20_000)).repeat(40));

            let take_all = format!("{watch}MULTI\r\nLRANGE {key} 0 -1\r\nDEL {key}\r\nEXEC\r\n");
            let replies = with_source(no_room, || scene.ask(client, &take_all));
            assert_eq!(replies.matches("-OOM").count(), 2, "{replies:.200}");
            assert_eq!(scene.ask(client, &format!("LLEN {key}\r\n")), ":40\r\n");
        }
    }
}

#[test]
fn a_write_on_several_shards_is_not_torn_by_a_refused_read() {
    for watch in ["", "WATCH w\r\n"] {
        let mut scene = Scene::new(3);
        let client = scene.connect();
        scene.ask(client, &format!("RPUSH l {}\r\n", "v".repeat(20_000)).repeat(40));
        scene.ask(client, "MSET a 1 b 1 c 1\r\n");

        let transaction = format!("{watch}MULTI\r\nLRANGE l 0 -1\r\nDEL a b c\r\nEXEC\r\n");
        let replies = with_source(no_room, || scene.ask(client, &transaction));
        assert!(replies.contains("-OOM") && replies.ends_with(":3\r\n"), "{replies:.200}");
    }
}

#[test]
fn an_incomplete_request_is_refused_unless_it_is_short() {
    let mut scene = Scene::new(1);
    let client = scene.connect();

    let mut ask_in_parts = |request: &str| {
        let (first, rest) = request.split_at(request.len() / 2);
        with_source(no_room, || scene.ask(client, first) + &scene.ask(client, rest))
    };

    assert!(ask_in_parts(&set("k", 10_000)).starts_with("-OOM"));
    assert_eq!(ask_in_parts("*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n"), ":0\r\n");
}
