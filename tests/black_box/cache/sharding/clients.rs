//! Unmodified cluster clients keep working through a rebalancing and a failover.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use support::{root, tools};

use super::{Cluster, SOON, isolated};

/// A client script that exercises all its libraries once per input line, and prints `ok`.
struct Application {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Application {
    fn start(mut command: Command, script: &str, cluster: &Cluster) -> Self {
        command.arg(root().join("tests/clients").join(script));
        command.args(cluster.seeds().iter().map(|seed| seed.port().to_string()));
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the script starts");
        Self { output: BufReader::new(child.stdout.take().expect("a pipe")), child }
    }

    #[track_caller]
    fn check(&mut self) {
        writeln!(self.child.stdin.as_mut().expect("a pipe")).expect("the script runs");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("an answer");
        assert_eq!(line, "ok\n");
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "all: slow, needs root"]
fn libraries_follow_moves_and_a_failover() {
    isolated(|| {
        let mut cluster = Cluster::start(4, 6381);
        cluster.apply(&super::unreplicated(3));
        cluster.wait_until_balanced(3, 0);
        let mut node = Command::new("node");
        node.env("NODE_PATH", tools::node_modules());
        let mut applications = [
            Application::start(Command::new(tools::python()), "sharded.py", &cluster),
            Application::start(node, "sharded.js", &cluster),
        ];
        applications.iter_mut().for_each(Application::check);
        cluster.apply("cluster: {primaries: 2, replicas: 1}");
        applications.iter_mut().for_each(Application::check);
        let mut primary = None;
        support::eventually("a primary is known", SOON, || {
            cluster.wait_until_balanced(2, 1);
            primary = cluster.primaries().next().map(|node| cluster.index_of(node.resp));
            primary.is_some()
        });
        // The replica takes over, and serves once the old primary has rejoined as its replica.
        cluster.kill(primary.expect("a primary"));
        cluster.restart(primary.expect("a primary"));
        applications.iter_mut().for_each(Application::check);
    });
}

#[test]
#[ignore = "ci: needs root"]
fn command_line_tools_use_both_kinds_of_ports() {
    isolated(|| {
        let cluster = Cluster::start(4, 6381);
        cluster.apply(&super::unreplicated(3));
        cluster.wait_until_balanced(3, 0);
        for address in [cluster.node(3).resp, cluster.node(0).cluster[0]] {
            let port = address.port().to_string();
            let cli = |args: &[&str]| {
                tools::must(Command::new("redis-cli").args(["-c", "-p", &port]).args(args), SOON)
            };
            for n in 0..3 {
                assert_eq!(cli(&["SET", &format!("key:{n}"), &port]), "OK\n");
                assert_eq!(cli(&["GET", &format!("key:{n}")]), format!("{port}\n"));
            }
            let check = cli(&["--cluster", "check", &address.to_string()]);
            assert!(
                check.contains("All 16384 slots covered") && check.contains("All nodes agree"),
                "{check}"
            );
            let mut benchmark = Command::new("redis-benchmark");
            benchmark.args([
                "--cluster",
                "-p",
                &port,
                "-t",
                "set,get",
                "-q",
                "-n",
                "2000",
                "-r",
                "1000",
            ]);
            let text = tools::must(&mut benchmark, SOON);
            assert_eq!(text.matches("requests per second").count(), 2, "{text}");
            assert!(!text.to_lowercase().contains("error"), "{text}");
        }
    });
}
