//! Compares the instructions per collection command with those of Valkey.
//!
//! Set `CORELANE_BINARY` to measure another build. There are no pass/fail thresholds. It needs
//! valgrind, whose counts are independent of machine load and exclude the kernel.

#![forbid(unsafe_code)]

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use support::http_node::Folder;
use support::node::{binary, spawn_without};
use support::peer::free_address;
use support::{Client, eventually, tools};

/// Timeout for any step of the benchmark.
const SOON: Duration = Duration::from_secs(600);
/// Measured requests per command, after a warmup of the same size.
const REQUESTS: usize = 20_000;
/// Number of distinct keys and members (`redis-benchmark -r`).
const NAMES: &str = "10000";

const SCRIPT: &str = "local n = tonumber(redis.call('GET', KEYS[1]) or '0')\n\
                      n = n + tonumber(ARGV[1])\n\
                      if n > 1000000 then n = 0 end\n\
                      redis.call('SET', KEYS[1], n)\n\
                      return n";

/// The label and command line of each measured Redis command. `SHA` is replaced with the hash of
/// the test's Lua script.
const REQUESTED: [(&str, &str); 14] = [
    ("HSET, one of ten fields", "HSET hash:__rand_int__ field5 another"),
    ("HGET, one of ten fields", "HGET hash:__rand_int__ field5"),
    ("HSET, one of 10,000 fields", "HSET fields element:__rand_int__ value"),
    ("HGET, one of 10,000 fields", "HGET fields element:__rand_int__"),
    ("SADD, new and small sets", "SADD set:__rand_int__ member"),
    ("SADD, 10,000 members", "SADD members element:__rand_int__"),
    ("ZADD, new and small sets", "ZADD scores:__rand_int__ __rand_int__ member"),
    ("ZADD, 10,000 members", "ZADD scores __rand_int__ element:__rand_int__"),
    ("ZRANGEBYSCORE, 10 of 10,000", "ZRANGEBYSCORE scores __rand_int__ +inf LIMIT 0 10"),
    ("ZRANGEBYSCORE, 6 of 20", "ZRANGEBYSCORE few 5 10"),
    ("LPUSH", "LPUSH list value"),
    ("RPOP", "RPOP list"),
    ("EVALSHA, a script of five lines", "EVALSHA SHA 1 counter:__rand_int__ 1"),
    ("GET", "GET counter:000000000001"),
];

fn main() {
    support::node::set_default_binary(env!("CARGO_BIN_EXE_corelane"));
    // `cargo test --benches` only checks that this builds.
    if std::env::args().any(|arg| arg == "--bench") {
        instructions();
    }
}

/// A server running under callgrind, killed on drop.
struct Counted {
    child: Child,
    addr: SocketAddr,
    dir: Folder,
}

impl Counted {
    /// Starts `program`, replacing `PORT` and `DIR` in `arguments` with its port and data
    /// directory.
    fn start(program: &std::path::Path, arguments: &str) -> Self {
        let (addr, dir) = (free_address(), Folder::new());
        let (port, data) = (addr.port().to_string(), dir.path("").display().to_string());
        let counts = dir.path("counts").display().to_string();
        let arguments = arguments.replace("PORT", &port).replace("FOLDER", &data);
        let mut command = Command::new("valgrind");
        command
            .args(["--tool=callgrind", &format!("--callgrind-out-file={counts}")])
            .arg(program)
            .args(arguments.split(' '))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // rustix uses `prctl` to find the vDSO, which is not mapped under valgrind.
        const PRCTL: &[i64] = &[if cfg!(target_arch = "x86_64") { 157 } else { 167 }];
        let child = spawn_without(command, PRCTL).expect("valgrind runs");
        eventually("the server listens", SOON, || Client::try_connect(addr).is_ok());
        Self { child, addr, dir }
    }

    fn control(&self, order: &str) {
        let mut control = Command::new("callgrind_control");
        tools::must(control.args([order, &self.child.id().to_string()]), SOON);
    }

    fn load(&self, request: &str) {
        let mut load = Command::new("redis-benchmark");
        load.args(["-p", &self.addr.port().to_string(), "-c", "20", "-P", "16", "-r", NAMES]);
        load.args(["-n", &REQUESTS.to_string(), "-q"]).args(request.split(' '));
        tools::must(&mut load, SOON);
    }

    /// Returns the instructions per `request`.
    fn count(&self, request: &str) -> usize {
        self.load(request);
        self.control("--zero");
        self.load(request);
        self.control("--dump");
        let total = |text: String| {
            let line =
                text.lines().find_map(|line| line.strip_prefix("totals: ").map(str::to_owned));
            line.and_then(|count| count.trim().parse::<usize>().ok())
        };
        let files = fs::read_dir(&self.dir.0).expect("the folder of counts");
        let mut dumps: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
        dumps.retain(|path| {
            path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("counts."))
        });
        let dump = dumps.pop().expect("a dump");
        let count = fs::read_to_string(&dump).ok().and_then(total).expect("a count");
        fs::remove_file(dump).expect("remove the dump");
        count / REQUESTS
    }

    /// Creates the keys that the measured commands use, loads the test's Lua script, and returns
    /// the script's SHA-1.
    fn fill(&self) -> String {
        let mut client = Client::connect(self.addr);
        for n in 0..10_000 {
            let fields: Vec<String> =
                (0..10).map(|field| format!("field{field} value{field}")).collect();
            client.call(&format!("HSET hash:{n:012} {}", fields.join(" ")));
        }
        for n in 0..20 {
            client.call(&format!("ZADD few {n} member{n}"));
        }
        client.command(&["SCRIPT", "LOAD", SCRIPT]).text()
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Prints the instructions per request for each command, with a pipeline of 16.
fn instructions() {
    let own = "serve --resp 127.0.0.1:PORT --http off --cluster off --admin off --shards 1 \
               --driver epoll --durability none --data-dir FOLDER";
    let theirs = "--port PORT --bind 127.0.0.1 --dir FOLDER --appendonly no";
    let servers = [Counted::start(&binary(), own), Counted::start(&tools::valkey_server(), theirs)];
    let script = servers.each_ref().map(Counted::fill);
    println!("| request | Corelane | Valkey | ratio |\n| --- | --- | --- | --- |");
    for (name, request) in REQUESTED {
        let [own, theirs] =
            servers.each_ref().map(|it| it.count(&request.replace("SHA", &script[0])));
        println!("| {name} | {own} | {theirs} | {:.2} |", own as f64 / theirs as f64);
    }
}
