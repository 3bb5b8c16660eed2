//! What the proxies do while a long command is running.

mod replica;

use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::rc::Rc;

use dataplane::publish::{Publisher, publication};
use driver::sim::{FaultRates, Net};
use proxy::{ActiveConfig, EndpointRegistry};
use shards::ids::ShardId;
use shards::partition::Partition;
use shards::settings::Settings;
use shards::slot::slot_of;
use shards::time::Nanos;

use super::node::{HTTP, Node};

const DOCUMENTS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site}
spec:
  rules: [{filters: [{type: DirectResponse, directResponse: {status: 200, body: ok}}]}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: site}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: site}]
  limits: [{name: api, rate: 20, period: 2000h, burst: 20, key: ['header:X-Key']}]
";

/// A list of the first shard, whose SORT takes many quotas.
const LIST: &str = "b";
pub const SORT: &str = "SORT b LIMIT 0 1\r\n";
const SORTED: &str = "*1\r\n$1\r\n1\r\n";

/// A node with a Redis client on its first shard.
pub struct Scene {
    node: Node,
    client: usize,
}

/// A client that sends its request while the command runs.
struct Visitor {
    request: String,
    link: Option<usize>,
    sent_us: u64,
    response: Vec<u8>,
}

/// What the clients have received.
pub struct Outcome {
    /// The replies to the long commands.
    pub replies: String,
    /// For each visitor, the part of its response that has arrived before the command's end.
    pub early: Vec<String>,
    /// The rest of each response.
    pub late: Vec<String>,
    /// The wall clock in microseconds, from the visitors' requests to the last response.
    pub span_us: RangeInclusive<u64>,
}

fn deliver_all(net: &RefCell<Net>) -> bool {
    let moving: Vec<_> = net.borrow().moving().collect();
    moving.iter().for_each(|(link, way)| net.borrow_mut().deliver(*link, *way, usize::MAX));
    !moving.is_empty()
}

impl Scene {
    pub fn serving(shards: u16, served: Publisher<ActiveConfig>) -> Self {
        assert_eq!(Partition::new(shards).unwrap().home(slot_of(LIST.as_bytes())), ShardId(0));
        let rates = FaultRates {
            window: 1 << 20,
            buffers: 256,
            cut_reads: 0,
            cut_sends: 0,
            late_reads: 0,
            sends_at_once: false,
        };
        let node = Node::new(shards, 1, Settings::default(), rates, 1, Some(served));
        let client = node.net.borrow_mut().connect().unwrap();
        let mut scene = Self { node, client };

        let members: String = (0..20_000)
            .map(|n| n * 7_919 % 20_000 + 1_u32)
            .map(|n| format!("${}\r\n{n}\r\n", n.to_string().len()))
            .collect();
        let fill = format!("*20002\r\n$5\r\nRPUSH\r\n$1\r\n{LIST}\r\n{members}");
        assert_eq!(scene.ask(&fill), ":20000\r\n");
        scene
    }

    fn limited(shards: u16) -> Self {
        let config = documents::load_text("scene", DOCUMENTS, 1).ok().unwrap().config;
        let served = EndpointRegistry::new(shards.into()).activate(config, &[None]).unwrap();
        Self::serving(shards, publication(served))
    }

    pub fn now(&self) -> Nanos {
        self.node.net.borrow().now().mono
    }

    fn settle(&mut self) {
        loop {
            let has_moved = deliver_all(&self.node.net);
            match (0..self.node.len()).find(|shard| self.node.is_runnable(*shard)) {
                Some(_) => (0..self.node.len()).for_each(|shard| self.step_if_runnable(shard)),
                None if has_moved => {}
                None => return,
            }
        }
    }

    fn step_if_runnable(&mut self, shard: usize) {
        if self.node.is_runnable(shard) {
            self.node.step(shard);
        }
    }

    fn read(&mut self, link: usize) -> String {
        let mut bytes = Vec::new();
        self.node.net.borrow_mut().read(link, usize::MAX, &mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    fn ask(&mut self, commands: &str) -> String {
        self.node.net.borrow_mut().write(self.client, commands.as_bytes());
        self.settle();
        self.read(self.client)
    }

    /// Opens `count` HTTP connections, whose `request` arrives together with the next commands.
    pub fn crowd(&mut self, count: usize, request: &str) {
        let connect = |_| self.node.net.borrow_mut().connect_to(HTTP).unwrap();
        let links: Vec<_> = (0..count).map(connect).collect();
        self.settle();

        for link in links {
            self.node.net.borrow_mut().write(link, request.as_bytes());
        }
    }

    /// Like [`Self::run`], for a client that half-closes its connection after the commands.
    pub fn run_last(&mut self, commands: &str, requests: &[String], pause: Nanos) -> Outcome {
        self.node.net.borrow_mut().write(self.client, commands.as_bytes());
        self.node.net.borrow_mut().finish(self.client);
        self.run_sent(requests, pause)
    }

    /// Runs `commands`. While the long one runs, a new client connects for each of the `requests`,
    /// and each pause takes `pause`. A request that is not HTTP goes to the Redis port.
    pub fn run(&mut self, commands: &str, requests: &[String], pause: Nanos) -> Outcome {
        self.node.net.borrow_mut().write(self.client, commands.as_bytes());
        self.run_sent(requests, pause)
    }

    fn run_sent(&mut self, requests: &[String], pause: Nanos) -> Outcome {
        let visitors = Visitor::for_each(requests);

        let net = self.node.net.clone();
        let stats = self.node.handle(0).shard_stats.clone();
        let shared = visitors.clone();
        let polls = Cell::new(0);
        let visit: Rc<dyn Fn()> = Rc::new(move || {
            // The first reading of the clock after a pause's poll is in that pause.
            let latest = net.borrow().counts.polls;
            let is_in_pause = polls.replace(latest) != latest;

            if stats.running_command.get().is_some() {
                net.borrow_mut().advance(if is_in_pause { pause } else { Nanos(0) });
                shared.borrow_mut().iter_mut().for_each(|it| it.step(&mut net.borrow_mut()));
                deliver_all(&net);
            }
        });

        deliver_all(&self.node.net);
        while self.node.is_runnable(0) {
            self.node.step_beside(0, visit.clone());
        }
        self.settle();

        let visitors = visitors.take();
        let sent_us = visitors.first().map_or(0, |it| it.sent_us);
        let ended_us = self.node.net.borrow().now().wall_us;

        Outcome {
            span_us: sent_us..=ended_us,
            replies: self.read(self.client),
            early: visitors.iter().map(|it| String::from_utf8_lossy(&it.response).into()).collect(),
            late: visitors.iter().filter_map(|it| Some(self.read(it.link?))).collect(),
        }
    }
}

impl Visitor {
    fn for_each(requests: &[String]) -> Rc<RefCell<Vec<Self>>> {
        let new = |it: &String| Self {
            request: it.clone(),
            link: None,
            sent_us: 0,
            response: Vec::new(),
        };
        Rc::new(RefCell::new(requests.iter().map(new).collect()))
    }

    fn step(&mut self, net: &mut Net) {
        if let Some(link) = self.link {
            net.read(link, usize::MAX, &mut self.response);
            return;
        }

        let is_http = self.request.contains("HTTP/1.1");
        let link = if is_http { net.connect_to(HTTP) } else { net.connect() }.unwrap();
        net.write(link, self.request.as_bytes());
        self.link = Some(link);
        self.sent_us = net.now().wall_us;
    }
}

fn request(key: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: a\r\nX-Key: {key}\r\n\r\n")
}

/// One request for each pair of the shard that serves it and the shard that owns its bucket.
fn requests_for_all_shards(shards: u16) -> Vec<String> {
    let partition = Partition::new(shards).unwrap();
    let home = |key: &String| partition.home(slot_of(format!("api:{key}").as_bytes()));
    let key_of = |shard| (0..).map(|n| format!("k{n}")).find(|key| home(key) == ShardId(shard));

    (0..shards * shards).map(|n| request(&key_of(n / shards).unwrap())).collect()
}

#[test]
fn limited_requests_are_answered_during_a_long_command() {
    let script = "MULTI\r\nEVAL \"for i=1,3e6 do end return 7\" 1 b\r\nEXEC\r\n";

    let sorts = SORT.repeat(3);
    let sorted = SORTED.repeat(3);

    for shards in [1, 4] {
        for (commands, replies) in
            [(&sorts[..], &sorted[..]), (script, "+OK\r\n+QUEUED\r\n*1\r\n:7\r\n")]
        {
            let requests = requests_for_all_shards(shards);
            let outcome = Scene::limited(shards).run(commands, &requests, Nanos(0));

            assert_eq!(outcome.replies, replies);
            for response in &outcome.early {
                let is_limited = response.contains("RateLimit: \"api\";r=1");
                assert!(response.starts_with("HTTP/1.1 200") && is_limited, "{:#?}", outcome.early);
            }
        }
    }
}

#[test]
fn redis_clients_wait_for_a_paused_command() {
    let requests = [request("a"), format!("DEL {LIST}\r\n")];
    let outcome = Scene::limited(1).run(&SORT.repeat(2), &requests, Nanos(0));

    assert_eq!(outcome.replies, SORTED.repeat(2));
    assert!(outcome.early[0].starts_with("HTTP/1.1 200"));
    assert_eq!([&outcome.early[1], &outcome.late[1]], ["", ":1\r\n"]);
}

#[test]
fn no_request_comes_between_the_limit_commands_of_a_transaction() {
    let look = "CL.THROTTLE api:a 0 1 1 0\r\n";
    let remaining = |tokens: u32| format!(":20\r\n:{tokens}\r\n");

    let commands = format!("MULTI\r\n{look}{SORT}{look}EXEC\r\n");
    let replies = Scene::limited(1).run(&commands, &[request("a")], Nanos(0)).replies;
    assert_eq!(replies.matches(&remaining(20)).count(), 2, "{replies}");

    let commands = format!("{look}{SORT}{look}");
    let replies = Scene::limited(1).run(&commands, &[request("a")], Nanos(1_000)).replies;
    assert!(replies.contains(&remaining(20)) && replies.contains(&remaining(19)), "{replies}");
}

#[test]
fn pauses_do_not_count_as_the_time_of_a_command() {
    let script = "MULTI\r\nEVAL \"for i=1,3e6 do end return 7\" 0\r\nEXEC\r\n";
    let mut scene = Scene::limited(1);
    let pause = Nanos(10 * Nanos::SECOND.0);

    for (commands, last_reply) in [(script, ":7\r\n"), (SORT, SORTED)] {
        let before = scene.now();
        let replies = scene.run(commands, &[], pause).replies;

        assert!(replies.ends_with(last_reply), "{replies}");
        assert!(scene.now().since(before) >= pause);
    }
    assert_eq!(scene.ask("SLOWLOG LEN\r\n"), ":0\r\n");
}

#[test]
fn a_transaction_or_script_sees_one_time() {
    let transaction = format!("MULTI\r\nTIME\r\n{SORT}TIME\r\nEXEC\r\n");
    let script = "EVAL \"local t = redis.call('TIME') redis.call('SORT', 'b', 'LIMIT', 0, 1) \
                  return {t, redis.call('TIME')}\" 0\r\n";

    for commands in [&transaction, script] {
        let mut scene = Scene::limited(1);
        let before = scene.now();
        let replies = scene.run(commands, &[], Nanos::SECOND).replies;
        assert!(scene.now().since(before) >= Nanos::SECOND);

        let last_time = &replies[replies.rfind("*2\r\n").unwrap()..];
        assert_eq!(replies.matches(last_time).count(), 2, "{replies}");
    }
}

#[test]
fn a_client_is_not_idle_while_its_long_command_runs() {
    let mut scene = Scene::limited(1);
    assert_eq!(scene.ask("CONFIG SET timeout 1\r\n"), "+OK\r\n");

    let replies = scene.run(&format!("{SORT}PING\r\n"), &[], Nanos::SECOND).replies;
    assert_eq!(replies, format!("{SORTED}+PONG\r\n"));
}

#[test]
fn completed_sends_are_yield_points() {
    const SUBSCRIBERS: u64 = 50;
    let mut scene = Scene::limited(1);
    let net = scene.node.net.clone();

    for _ in 0..SUBSCRIBERS {
        let link = net.borrow_mut().connect().unwrap();
        net.borrow_mut().write(link, b"SUBSCRIBE news\r\n");
        scene.settle();
    }

    scene.node.set_quota_time(Nanos(0));
    net.borrow_mut().write(scene.client, b"PUBLISH news text\r\n");
    deliver_all(&net);
    while !deliver_all(&net) {
        scene.node.step(0);
    }

    // The turn that has sent the messages is over. The next one handles their completions.
    let polls_before = net.borrow().counts.polls;
    scene.settle();

    assert!(net.borrow().counts.polls - polls_before >= SUBSCRIBERS);
    assert_eq!(scene.read(scene.client), format!(":{SUBSCRIBERS}\r\n"));
}

#[test]
#[ignore = "ci: slow"]
fn the_pauses_of_a_script_do_not_depend_on_addresses() {
    let script = "EVAL \"local t = {} for i=1,3000 do t[{}] = string.rep('x', i % 300) t[{}] = nil end \
                  for k in pairs(t) do t[k] = {} end return 7\" 0\r\n";

    // All nodes stay alive, so each has its own addresses.
    let mut scenes: Vec<_> = (0..4).map(|_| Scene::limited(1)).collect();
    let count_polls = |scene: &mut Scene| {
        scene.node.set_quota_time(Nanos(0));
        assert_eq!(scene.ask(script), ":7\r\n");
        scene.node.net.borrow().counts.polls
    };

    let polls: Vec<_> = scenes.iter_mut().map(count_polls).collect();
    assert_eq!(polls, [polls[0]; 4]);
}
