//! One system of a node uses up a resource. The others must not fail, `status` must name the culprit,
//! and the node must recover by itself.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use support::commands::{apply_soon, must, run_with};
use support::http_client::{HttpClient, content};
use support::http_node::{Folder, allow_files, errors};
use support::http_server::Upstream;
use support::memory_group::MemoryGroup;
use support::resp::Value;
use support::small_disk::SmallDisk;
use support::{Client, Node, Options, comes_about, eventually, root, tools};

const SOON: Duration = Duration::from_secs(120);
const OPEN_FILES: usize = 512;
/// Enough for HTTP clients to use up the memory first.
const MANY_OPEN_FILES: usize = 8_192;
const DISK_MEGABYTES: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum System {
    Site,
    Cache,
    Jobs,
}

use System::{Cache, Jobs, Site};

/// The application of `examples/shop` with its visitors, which `tests/applications/neighbour.py` runs.
struct Application(Mutex<Child>);

impl Application {
    fn start(dir: &Folder, node: &Node) -> Self {
        let mut command = Command::new(tools::shop_packages().join("bin/python"));
        command.arg(root().join("tests/applications/neighbour.py")).arg(dir.path("shop/state"));
        command
            .args([node.resp, node.admin, node.http[0]].map(|address| address.port().to_string()));
        command.env("PYTHONPATH", root().join("examples/shop"));
        command.env("CORELANE_BINARY", support::node::binary());

        let script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Self(Mutex::new(script.expect("the script starts")))
    }

    /// Lets one visitor take some steps, and check each response. Sessions and likes need the cache.
    fn visit(&self, uses_cache: bool) {
        let mut script = self.0.lock().expect("no visit has failed");
        let steps = if uses_cache { "all" } else { "without-cache" };
        writeln!(script.stdin.as_mut().expect("a pipe"), "{steps}").expect("the script runs");

        let mut line = String::new();
        let mut output = BufReader::new(script.stdout.as_mut().expect("a pipe"));
        output.read_line(&mut line).expect("a pipe");
        assert_eq!(line, "ok\n", "a visit of the shop has failed");
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        // Waiting closes the script's input, so that it ends its servers.
        let script = self.0.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner);
        let _ = script.wait();
    }
}

/// A node with a site, a cache and queues, and little of each resource.
struct Shop {
    application: Option<Application>,
    node: Node,
    handler: Upstream,
    _site: Upstream,
    hung: Upstream,
    /// How long `status` may take to name a consumer, and to become clean again.
    naming_time: Duration,
    recovery_time: Duration,
    /// The container, in which an overrun kills the node. It must be dropped after the node.
    _group: Option<MemoryGroup>,
}

fn document(api: &str, kind: &str, name: &str, spec: &str) -> String {
    format!("---\napiVersion: {api}\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n")
}

fn route(name: &str, path: &str, backend: &Upstream, filters: &str) -> String {
    let rule = format!(
        "matches: [{{path: {{value: {path}}}}}], backendRefs: [{{url: 'http://{}'}}], filters: [{filters}]",
        backend.addr
    );
    document("gateway.networking.k8s.io/v1", "HTTPRoute", name, &format!("rules: [{{{rule}}}]"))
}

fn job(name: &str, spec: &str) -> String {
    document("corelane.dev/v1", "ScheduledJob", name, spec)
}

impl Shop {
    fn start(dir: &Folder, flags: &[&str]) -> Self {
        Self::with_limits(dir, flags, OPEN_FILES, None)
    }

    /// A shop for the soak test, with the real application and the promised times.
    fn with_application(dir: &Folder, open_files: usize, group: Option<MemoryGroup>) -> Self {
        let paths = [dir.path("shop"), root().join("examples/shop/public")];
        std::fs::create_dir(&paths[0]).expect("a folder");
        let [state, public] = paths.map(|path| format!("--allow-path={}", path.display()));
        let flags = ["--shards", "4", "--key-shards", "4", &state, &public];
        let mut shop = Self::with_limits(dir, &flags, open_files, group);

        shop.application = Some(Application::start(dir, &shop.node));
        shop.naming_time = Duration::from_secs(10);
        shop.recovery_time = Duration::from_secs(60);
        shop
    }

    fn with_limits(
        dir: &Folder,
        flags: &[&str],
        open_files: usize,
        group: Option<MemoryGroup>,
    ) -> Self {
        let data = dir.path("disk/data").display().to_string();
        let options = Options { ulimit: Some(format!("-n {open_files}")), ..Options::default() };
        let options = match &group {
            Some(group) => group.confine(options),
            None => options.arg("--memory-limit").arg("128mb"),
        };
        let own = ["--data-dir", &data, "--worker"];
        let node =
            Node::start_with(own.iter().chain(flags).fold(options, |it, flag| it.arg(*flag)));

        let [site, hung, handler] = [(); 3].map(|()| Upstream::start());
        let http = |backend: &Upstream, path: &str| {
            format!("http: {{url: 'http://{}{path}', method: POST}}", backend.addr)
        };
        let documents = [
            route("site", "/bytes", &site, ""),
            route("hung", "/hold", &hung, ""),
            route("uploads", "/echo", &site, "{type: RequestOptions, requestOptions: {spool: {}}}"),
            job("mail", &http(&handler, "/echo")),
            job("import", &http(&hung, "/echo")),
            job("slow", &http(&hung, "/slow/8000/1")),
            job("noisy", "command: {argv: [sh, -c, 'head -c 1000000 /dev/zero; exit 1']}"),
        ];
        apply_soon(node.admin, &documents.concat());
        eventually("the keys are loaded", SOON, || !node.client().call("DBSIZE").is_error());

        Self {
            application: None,
            node,
            handler,
            _site: site,
            hung,
            naming_time: SOON,
            recovery_time: SOON,
            _group: group,
        }
    }

    /// Uses a system once, over a new connection.
    fn visit(&self, system: System) {
        match system {
            Site => {
                let response = HttpClient::connect(self.node.http[0]).get("/bytes/100");
                assert_eq!(response.status, 200, "{}", response.text());
            }
            Cache => assert_eq!(self.node.client().call("SET cart 1"), Value::ok()),
            Jobs => {
                let before = self.handler.requests();
                must(self.node.admin, &["job", "enqueue", "mail", "--body", "hello"]);
                eventually("the task runs", SOON, || self.handler.requests() > before);
            }
        }
    }

    fn visit_all(&self, systems: &[System]) {
        systems.iter().for_each(|system| self.visit(*system));

        if let Some(application) = self.application.as_ref().filter(|_| systems.contains(&Site)) {
            application.visit(systems.contains(&Cache));
        }
    }

    /// Runs `trouble` while the `spared` systems have traffic, and then waits for the recovery.
    fn withstand(&self, spared: &[System], trouble: impl FnOnce()) {
        self.visit_all(spared);

        std::thread::scope(|scope| {
            // A panic drops the sender, too.
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(Duration::from_millis(500))
                    == Err(RecvTimeoutError::Timeout)
                {
                    self.visit_all(spared);
                }
            });
            trouble();
        });

        let is_clean = || {
            std::thread::sleep(Duration::from_millis(500));
            run_with(self.node.admin, &["status", "--strict", "--exit-code"], "").good
        };
        assert!(comes_about(self.recovery_time, is_clean), "{}", self.status());
        self.visit_all(&[Site, Cache, Jobs]);
    }

    fn status(&self) -> String {
        run_with(self.node.admin, &["status"], "").out
    }

    /// Waits until `status` has all `words`. It shows only recent refusals, so `provoke` causes more.
    fn expect_named(&self, words: &[&str], mut provoke: impl FnMut()) {
        let is_named = || {
            provoke();
            let status = self.status();
            words.iter().all(|word| status.contains(word))
        };
        assert!(comes_about(self.naming_time, is_named), "no {words:?} in {}", self.status());
    }

    /// Returns whether all tasks were accepted.
    fn enqueue(&self, job: &str, count: usize, body_bytes: usize) -> bool {
        let task = format!("{{\"body\": \"{}\"}}\n", "x".repeat(body_bytes));
        run_with(self.node.admin, &["job", "enqueue", job, "-f", "-"], &task.repeat(count)).good
    }

    fn keys_take_the_memory(&self) {
        self.withstand(&[Site, Jobs], || {
            let mut client = self.node.client();
            let value = "v".repeat(100_000);
            let mut keys = 0..2_000;
            let mut fill = || {
                let mut replies =
                    keys.by_ref().map(|n| client.command(&["SET", &n.to_string(), &value]));
                let refusal = replies.find(Value::is_error).expect("200 MB do not fit");
                assert!(refusal.text().starts_with("OOM"), "{refusal:?}");
            };

            fill();
            self.expect_named(&["lacks memory, and has refused keys"], fill);
            self.visit_all(&[Site, Jobs]);
            assert_eq!(client.call("FLUSHALL"), Value::ok());
        });
    }

    fn tasks_take_their_memory(&self) {
        self.withstand(&[Site, Cache, Jobs], || {
            must(self.node.admin, &["job", "pause", "import"]);
            assert!((0..100).any(|_| !self.enqueue("import", 10, 100_000)), "100 MB do not fit");

            self.expect_named(&["has refused tasks", "Job import"], || {
                _ = self.enqueue("import", 10, 100_000)
            });
            must(self.node.admin, &["job", "resume", "import"]);
        });
    }

    fn redis_clients_take_their_memory(&self) {
        self.withstand(&[Site, Cache, Jobs], || {
            let request =
                format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5000000\r\n{}", "v".repeat(4_000_000));
            let mut clients = Vec::new();
            let mut add_client = || {
                let mut client = Client::connect(self.node.resp);
                // The node may close this very client.
                let _ = client.stream.write_all(request.as_bytes());
                clients.push(client);
            };

            (0..50).for_each(|_| add_client());
            self.expect_named(&["lacks memory, and has refused redis_clients"], add_client);
            let status = self.status();
            assert!(!status.contains("largest holder is keys"), "{status}");
            self.visit_all(&[Site, Cache, Jobs]);
        });
    }

    fn http_clients_take_the_memory(&self) {
        self.withstand(&[Cache, Jobs], || {
            let head = format!("GET /bytes/1 HTTP/1.1\r\nCookie: {}", "c".repeat(30_000));
            let mut visitors = Vec::new();
            let mut add_visitors = || {
                for _ in 0..50 {
                    let mut visitor = HttpClient::connect(self.node.http[0]);
                    // A refused visitor may be closed already.
                    let _ = visitor.try_send(&head);
                    visitors.push(visitor);
                }
                errors(&self.node, "no_memory") > 0
            };

            assert!((0..MANY_OPEN_FILES / 60).any(|_| add_visitors()), "200 MB do not fit");
            self.expect_named(&["lacks memory, and has refused http_clients"], || {
                _ = add_visitors()
            });
            self.visit_all(&[Cache, Jobs]);
        });
    }

    fn a_hung_backend_takes_the_descriptors(&self) {
        self.withstand(&[Site, Cache, Jobs], || {
            let mut visitors = Vec::new();
            let mut add_visitor = || {
                let mut visitor = HttpClient::connect(self.node.http[0]);
                // A visitor without a request belongs to no Service, so they come one by one.
                let hung = self.hung.requests();
                visitor.send("GET /hold HTTP/1.1\r\nHost: shop\r\n\r\n");
                visitor.stream.set_nonblocking(true).expect("a socket");

                let is_refused = || visitor.stream.peek(&mut [0]).is_ok();
                eventually("it hangs or is refused", SOON, || {
                    self.hung.requests() > hung || is_refused()
                });
                visitor.reset_on_drop();
                visitors.push(visitor);
            };

            (0..OPEN_FILES / 2).for_each(|_| add_visitor());
            assert!(errors(&self.node, "no_descriptor") > 0);

            let service = self.hung.addr.port().to_string();
            self.expect_named(
                &["has refused backends", "most held by Service", &service],
                add_visitor,
            );
            self.visit_all(&[Site, Cache]);
        });
    }

    fn redis_clients_take_the_descriptors(&self) {
        self.withstand(&[Site, Jobs], || {
            let mut clients: Vec<TcpStream> = Vec::new();
            let mut fill = || {
                loop {
                    let mut client = Client::connect(self.node.resp);
                    let _ = client.stream.write_all(b"PING\r\n");

                    // A reset can discard the error.
                    match client.try_reply() {
                        Ok(Some(reply)) if !reply.is_error() => clients.push(client.stream),
                        _ => return,
                    }
                }
            };

            fill();
            self.expect_named(&["lacks descriptors", "largest holder is redis_clients"], fill);
            self.visit_all(&[Site]);
        });
    }

    fn attempts_take_the_descriptors(&self) {
        self.withstand(&[Site, Cache, Jobs], || {
            assert!(self.enqueue("slow", OPEN_FILES / 2, 1));
            self.expect_named(&["has refused attempts", "Job slow"], || ());
            self.visit_all(&[Site, Cache]);
        });
    }

    fn uploads_take_the_disk(&self) {
        self.withstand(&[Site, Cache, Jobs], || {
            let head = "POST /echo HTTP/1.1\r\nHost: shop\r\nContent-Length: 4000001\r\n\r\n";
            let request = format!("{head}{}", "u".repeat(4_000_000));
            let mut uploads = Vec::new();
            let mut add_upload = || {
                let mut upload = HttpClient::connect(self.node.http[0]);
                // A refused upload may be closed before its end.
                let _ = upload.try_send(&request);
                uploads.push(upload);
            };

            (0..DISK_MEGABYTES / 2).for_each(|_| add_upload());
            self.expect_named(&["lacks disk, and has refused spool"], add_upload);
            self.visit_all(&[Site, Cache, Jobs]);
        });
    }

    fn output_takes_the_disk(&self) {
        self.withstand(&[Site, Cache], || {
            let mut total = 0;
            let mut add_tasks = |count| {
                assert!(self.enqueue("noisy", count, 1));
                total += count;

                let failed = format!("{total} failed");
                eventually(&failed, SOON, || {
                    must(self.node.admin, &["job", "ls"]).contains(&failed)
                });
            };

            add_tasks(DISK_MEGABYTES as usize);
            self.expect_named(&["lacks disk, and has refused job_output", "Job noisy"], || {
                add_tasks(1)
            });
            self.visit(Cache);
            must(self.node.admin, &["job", "purge", "noisy"]);
        });
    }

    fn the_journal_takes_the_disk(&self, dir: &Folder) {
        // A full journal refuses FLUSHALL, too, so an operator must free something else.
        let other_file = dir.path("disk/other");
        std::fs::write(&other_file, vec![1; 30 << 20]).expect("room for a file");

        self.withstand(&[Site], || {
            let mut client = self.node.client();
            let is_refused = |n: u32| {
                let key = n.to_string();
                let value = content(&key, 100_000);
                client.command(&[&b"SET"[..], key.as_bytes(), &value]).is_error()
            };
            assert!((0..2_000).any(is_refused));

            self.expect_named(&["task_failed", "disk"], || ());
            std::fs::remove_file(&other_file).expect("removed");
            eventually("writes are back", SOON, || !client.call("FLUSHALL").is_error());
            eventually("a snapshot replaces the journal", SOON, || !client.call("SAVE").is_error());
        });
    }
}

#[test]
#[ignore = "ci: slow"]
fn keys_stop_before_the_memory_ends() {
    let dir = Folder::new();
    let shop = Shop::start(&dir, &["--durability", "none"]);

    shop.keys_take_the_memory();
}

#[test]
#[ignore = "ci: slow"]
fn a_hung_backend_leaves_descriptors_to_the_others() {
    let dir = Folder::new();
    Shop::start(&dir, &[]).a_hung_backend_takes_the_descriptors();
}

#[test]
#[ignore = "ci: needs root"]
fn the_output_of_jobs_leaves_the_disk_to_the_others() {
    let dir = Folder::new();
    let _disk = SmallDisk::new(&dir.path("disk"), DISK_MEGABYTES);
    Shop::start(&dir, &[]).output_takes_the_disk();
}

#[test]
#[ignore = "soak: takes minutes, needs root"]
fn each_system_uses_up_each_resource_in_turn() {
    let dir = Folder::new();
    let shop = Shop::with_application(&dir, OPEN_FILES, Some(MemoryGroup::new(128)));
    shop.keys_take_the_memory();
    shop.tasks_take_their_memory();
    shop.redis_clients_take_their_memory();
    shop.a_hung_backend_takes_the_descriptors();
    shop.redis_clients_take_the_descriptors();
    shop.attempts_take_the_descriptors();
    drop(shop);

    let dir = Folder::new();
    let _disk = SmallDisk::new(&dir.path("disk"), DISK_MEGABYTES);
    // This disk is a tmpfs, which a cgroup would count as memory.
    let shop = Shop::with_application(&dir, OPEN_FILES, None);
    shop.uploads_take_the_disk();
    shop.output_takes_the_disk();
    shop.the_journal_takes_the_disk(&dir);
    drop(shop);

    allow_files(20_000);
    let dir = Folder::new();
    let shop = Shop::with_application(&dir, MANY_OPEN_FILES, Some(MemoryGroup::new(128)));
    shop.http_clients_take_the_memory();
}
