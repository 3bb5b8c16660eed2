//! The startup banner. With `--log-format json` the banner goes to the log, without its example
//! commands.

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use driver::DriverChoice;
use shards::settings::Settings;

use crate::node::cluster::ports;
use crate::node::observe::log_options::LogFormat;
use crate::node::startup::cores::{self, Placement};
use crate::node::startup::sockets::Addresses;

const LOG_TARGET: &str = "corelane::announce";

/// The details of the startup banner other than the addresses.
pub(crate) struct Announcement<'a> {
    pub(crate) choice: &'a DriverChoice,
    pub(crate) shards: &'a [Placement],
    /// The effective `maxclients`.
    pub(crate) clients: u32,
    /// The path of `--requirepass-file`, if given.
    pub(crate) password: Option<&'a Path>,
    pub(crate) format: LogFormat,
    /// Whether to print the banner to standard error, because the access log uses standard output.
    pub(crate) to_stderr: bool,
}

impl Addresses {
    /// Prints the startup banner, ending with `ready`.
    pub(crate) fn announce(&self, node: &Announcement<'_>) {
        let summary_lines = self.summary_lines(node);
        match node.format {
            LogFormat::Text => {
                // After an upgrade, the reader of the first start's output may be gone.
                let print_text = |line: String| {
                    let _ = match node.to_stderr {
                        true => writeln!(io::stderr(), "{line}"),
                        false => writeln!(io::stdout(), "{line}"),
                    };
                };
                summary_lines.into_iter().for_each(print_text);
                for (n, command) in self.commands(node.password).iter().enumerate() {
                    print_text(format!("{}{command}", if n == 0 { "try:  " } else { "      " }));
                }
                print_text("ready".into());
            }
            LogFormat::Json => {
                summary_lines.iter().for_each(|line| tracing::info!(target: LOG_TARGET, "{line}"));
                tracing::info!(target: LOG_TARGET, "ready");
            }
        }
    }

    fn summary_lines(&self, node: &Announcement<'_>) -> Vec<String> {
        let (choice, clients) = (node.choice, node.clients);
        let version = env!("CARGO_PKG_VERSION");
        let driver = format!("driver {}: {}", choice.kind, choice.reason);
        let mut lines = vec![
            format!("corelane {version}, {}", cores::described(node.shards)),
            match self.resp {
                Some(address) => format!("resp listening on {address} ({driver})"),
                None => driver,
            },
        ];
        if let Some(address) = self.resp_tls {
            lines.push(format!("resp-tls listening on {address}"));
        }
        lines.extend(self.resp_proxy.map(|address| format!("resp-proxy listening on {address}")));
        lines.extend(self.memcached.map(|address| format!("memcached listening on {address}")));
        if !self.cluster.is_empty() {
            let ports = ports::described(&self.cluster);
            lines.push(format!("cluster listening on {ports}, a port for each shard"));
            if self.cluster.len() > 1 {
                lines.push("Redis Cluster clients need no hop between cores".into());
            }
        }
        lines.extend(self.resp_direct.map(|address| format!("resp-direct listening on {address}")));
        lines.extend(self.sentinel.map(|address| format!("sentinel listening on {address}")));
        if !self.cluster_tls.is_empty() {
            let ports = ports::described(&self.cluster_tls);
            lines.push(format!("cluster-tls listening on {ports}, a port for each shard"));
        }
        if let Some(reason) = &self.no_cluster {
            lines.push(format!("no cluster ports: {reason} with --cluster"));
        }
        lines.extend(self.http.iter().cloned());
        if let Some(reason) = &self.no_http {
            lines.push(format!("no http port: {reason} with --http"));
        }
        lines.extend(self.rls.map(|address| format!("rls listening on {address}")));
        lines.extend(self.configured.iter().cloned());
        if let Some(admin) = self.admin {
            lines.push(format!("admin listening on http://{admin}"));
            lines.push(format!("console at http://{admin}/ui/"));
        }
        if let Some(admin) = self.admin_tls {
            lines.push(format!("admin-tls listening on https://{admin}"));
        }
        if clients < Settings::default().maxclients {
            lines.push(format!(
                "at most {clients} clients, because of the limit of open files; raise it with `ulimit -n`, or with LimitNOFILE of a service"
            ));
        }
        lines
    }

    /// Example commands that work when pasted into a shell on this machine.
    fn commands(&self, password: Option<&Path>) -> Vec<String> {
        let flags = |address| redis_flags(address, password);
        let mut commands = Vec::new();
        commands
            .extend(self.resp.map(|resp| format!("redis-cli {} set greeting hello", flags(resp))));
        commands.extend(self.request.clone());
        if let Some(first) = self.cluster.first() {
            commands.push(format!("redis-cli -c {} set greeting hello", flags(*first)));
        }
        if let Some(admin) = self.admin {
            commands.push(format!("curl -s http://{admin}/metrics | head"));
        }
        commands
    }
}

/// The host, port and password flags for `redis-cli`.
fn redis_flags(address: SocketAddr, password: Option<&Path>) -> String {
    let host = match address.ip() {
        IpAddr::V4(ip) if ip.is_loopback() || ip.is_unspecified() => String::new(),
        IpAddr::V6(ip) if ip.is_unspecified() => String::new(),
        other => format!("-h {other} "),
    };
    let password = password.map_or_else(String::new, |file| {
        let name = file.display().to_string().replace('\'', r"'\''");
        // The node leaves out a byte-order mark and CR, which are no part of the password.
        let line = match std::fs::read(file) {
            Ok(text) if text.starts_with(b"\xef\xbb\xbf") || text.contains(&b'\r') => {
                format!(r"head -n 1 '{name}' | sed 's/^\xef\xbb\xbf//; s/\r$//'")
            }
            _ => format!("head -n 1 '{name}'"),
        };
        format!(" -a \"$({line})\"")
    });
    format!("{host}-p {}{password}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_commands_have_the_required_flags() {
        for (address, password, flags) in [
            ("127.0.0.1:6379", None, "-p 6379"),
            ("0.0.0.0:6379", None, "-p 6379"),
            ("[::1]:6379", None, "-h ::1 -p 6379"),
            ("192.0.2.1:7", Some("a b"), "-h 192.0.2.1 -p 7 -a \"$(head -n 1 'a b')\""),
            ("127.0.0.1:7", Some("it's"), r#"-p 7 -a "$(head -n 1 'it'\''s')""#),
        ] {
            let address = address.parse().expect(address);
            assert_eq!(redis_flags(address, password.map(Path::new)), flags);
        }
    }
}
