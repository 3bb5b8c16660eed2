//! The input of Redis clients on a node that has no room left.

mod transactions;

use dataplane::shard::MemoryLimits;
use driver::sim::FaultRates;
use shards::room::{Room, with_source};
use shards::settings::Settings;

use super::node::Node;

/// The bytes that the network holds for a client that does not read.
const WINDOW_BYTES: usize = 1 << 20;

fn no_room() -> Option<Room> {
    Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

/// Below the mark at which large clients are refused, and above those of writes and work.
fn little_room() -> Option<Room> {
    no_room().map(|room| Room { free: 7 << 20, ..room })
}

fn request(words: &[&str]) -> String {
    let args = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));

    format!("*{}\r\n{}", words.len(), args.collect::<String>())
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

    /// Tells the shards that the memory is nearly used up, and that all clients should hold 64 KiB.
    fn limit_memory(&self) {
        let limits = MemoryLimits {
            key_ceiling: 100 << 20,
            redis_clients: 64 << 10,
            ..MemoryLimits::default()
        };

        self.node.handle(0).memory_pressure.set(limits);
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

#[test]
fn a_queued_long_request_asks_for_room_again() {
    let element = "e".repeat(1_000);

    for shards in [1, 3] {
        let mut scene = Scene::new(shards);
        let operator = scene.connect();
        let client = scene.connect();

        // The keys belong to different shards.
        for key in ["a", "b", "c"] {
            let push = request(&[vec!["RPUSH", key], vec![&element; 200]].concat());
            let mut run_after_pause = |source| {
                scene.ask(operator, "CLIENT PAUSE 100000 WRITE\r\n");
                scene.send(client, &format!("{push}LLEN {key}\r\n"));

                with_source(source, || scene.ask(operator, "CLIENT UNPAUSE\r\n"));
                scene.read(client)
            };

            let replies = run_after_pause(no_room);
            assert!(replies.starts_with("-OOM") && replies.ends_with("\r\n:0\r\n"), "{replies}");
            assert_eq!(run_after_pause(little_room), ":200\r\n:200\r\n");
        }
    }
}

#[test]
fn each_watch_and_subscription_without_room_gets_a_reply() {
    for (shards, command) in [(1, "WATCH"), (3, "WATCH"), (1, "PSUBSCRIBE"), (3, "PSUBSCRIBE")] {
        let mut scene = Scene::new(shards);
        let client = scene.connect();
        let requests: String = (0..500).map(|n| format!("{command} {n:0200}\r\n")).collect();
        assert!(!scene.ask(client, &requests).contains("-OOM"));

        scene.limit_memory();
        let replies = with_source(little_room, || scene.ask(client, &requests));
        assert_eq!(replies.matches("-OOM").count(), 500, "{shards} shards: {command}");

        let reply = with_source(little_room, || scene.ask(client, "PING\r\n"));
        assert!(reply.to_uppercase().contains("PONG"), "{shards} shards: {command}");
    }
}

#[test]
fn a_transaction_fails_after_any_refused_watch() {
    let key = "k".repeat(1_000);
    let short = request(&["WATCH", "a", "b", "c"]);
    let many_keys = request(&[vec!["WATCH"], vec![&key; 200]].concat());
    let long_key = request(&["WATCH", &key.repeat(100)]);
    let transaction = "MULTI\r\nINCR n\r\nEXEC\r\n";

    for shards in [1, 3] {
        for watch in [&short, &many_keys, &long_key] {
            let mut scene = Scene::new(shards);
            let client = scene.connect();
            scene.limit_memory();

            assert!(with_source(no_room, || scene.ask(client, watch)).starts_with("-OOM"));
            assert!(scene.ask(client, transaction).contains("-EXECABORT"), "{watch:.30}");
            assert!(scene.ask(client, transaction).ends_with(":1\r\n"));
        }
    }
}

#[test]
fn a_long_transaction_of_short_commands_fails_and_its_client_stays() {
    fn no_room_for_writes() -> Option<Room> {
        no_room().map(|room| Room { free: 5 << 20, ..room })
    }

    let mut scene = Scene::new(1);
    let client = scene.connect();
    let other = scene.connect();

    let transaction = format!("MULTI\r\n{}", request(&["DEL", "k"]).repeat(5_000));
    assert_eq!(scene.ask(client, &transaction).matches("+QUEUED").count(), 5_000);

    scene.limit_memory();
    with_source(no_room_for_writes, || scene.ask(other, "PING\r\n"));

    assert!(scene.ask(client, "EXEC\r\n").starts_with("-EXECABORT"));
    assert_eq!(scene.ask(client, "PING\r\n"), "+PONG\r\n");
}

#[test]
fn another_discarded_request_does_not_fail_the_next_transaction() {
    let mut scene = Scene::new(1);
    let client = scene.connect();

    assert!(with_source(no_room, || scene.ask(client, &set("k", 100_000))).starts_with("-OOM"));
    assert!(scene.ask(client, "MULTI\r\nINCR n\r\nEXEC\r\n").ends_with(":1\r\n"));
}

#[test]
fn an_operator_connects_after_a_flood_and_earlier_clients_stay() {
    const EARLIER_CLIENTS: usize = 40;

    for (shards, flood) in [(1, "PING\r\n"), (3, "PING\r\n"), (3, "BLPOP queue 0\r\n")] {
        let mut scene = Scene::new(shards);
        let earlier: Vec<_> = (0..EARLIER_CLIENTS).map(|_| scene.connect()).collect();
        assert_eq!(scene.ask(earlier[0], "SET k v\r\n"), "+OK\r\n");

        with_source(no_room, || {
            for _ in 0..200 {
                let client = scene.connect();
                scene.send(client, flood);
            }

            let operator = scene.connect();
            assert_eq!(scene.ask(operator, "DEL k\r\n"), ":1\r\n", "{shards} shards: {flood}");

            let info = scene.ask(operator, "INFO clients\r\n");
            let clients = info.lines().find_map(|line| line.strip_prefix("connected_clients:"));
            let overflow = clients.unwrap().parse::<usize>().unwrap() - EARLIER_CLIENTS;
            assert!(overflow <= 32 * usize::from(shards), "{overflow} overflow clients");

            for client in earlier {
                assert_eq!(scene.ask(client, "PING\r\n"), "+PONG\r\n");
            }
        });
    }
}

#[test]
fn without_room_only_a_short_request_waits_for_the_end_of_a_pause() {
    let mut scene = Scene::new(1);
    let [operator, short, long] = [(); 3].map(|()| scene.connect());
    scene.ask(operator, "CLIENT PAUSE 100000 WRITE\r\n");

    with_source(no_room, || {
        scene.send(short, &set("short", 100));
        scene.send(long, &set("long", 10_000));
    });
    scene.ask(operator, "CLIENT UNPAUSE\r\n");

    assert_eq!(scene.read(short), "+OK\r\n");
    assert!(scene.read(long).starts_with("-OOM"));
    assert_eq!(scene.ask(long, "EXISTS short long\r\n"), ":1\r\n");
}

#[test]
fn only_a_client_with_few_keys_may_block_without_room() {
    let keys: String = (0..100).map(|n| format!(" key{n}")).collect();

    for shards in [1, 3] {
        let mut scene = Scene::new(shards);
        let [producer, consumer] = [(); 2].map(|()| scene.connect());
        scene.limit_memory();

        with_source(little_room, || {
            assert!(scene.ask(consumer, &format!("BLPOP{keys} 0\r\n")).starts_with("-OOM"));
            assert_eq!(scene.ask(consumer, "BLPOP a b c 0\r\n"), "");

            assert_eq!(scene.ask(producer, "RPUSH b x\r\n"), ":1\r\n");
            assert!(scene.read(consumer).ends_with("x\r\n"));

            assert_eq!(scene.ask(producer, "RPUSH key70 y\r\n"), ":1\r\n");
            assert!(scene.ask(consumer, &format!("BLPOP{keys} 0\r\n")).ends_with("y\r\n"));
            assert!(scene.ask(producer, "INFO errorstats\r\n").contains("OOM:count=1\r\n"));
        });
    }
}

#[test]
fn a_pipeline_runs_without_room_while_another_client_is_held() {
    let mut scene = Scene::new(3);
    let operator = scene.connect();
    let slow_reader = scene.connect();

    let echo = request(&["ECHO", &"v".repeat(WINDOW_BYTES * 3 / 4)]);
    scene.send(slow_reader, &echo);
    scene.send(slow_reader, &echo);

    // The excess does not grow, so it holds only the client with long replies.
    scene.limit_memory();
    scene.send(slow_reader, "PING\r\n");
    scene.send(slow_reader, "SET held 1\r\n");
    assert_eq!(scene.ask(operator, "EXISTS held\r\n"), ":0\r\n");

    let pipeline = "DEL a b c\r\nPING\r\nPING\r\n";
    assert_eq!(with_source(no_room, || scene.ask(operator, pipeline)), ":0\r\n+PONG\r\n+PONG\r\n");

    let replies = scene.read(slow_reader);
    assert!(replies.ends_with("+PONG\r\n+OK\r\n"), "{} bytes", replies.len());
}
