//! `corelane intercept`: one nftables table that redirects a network namespace to its sidecar.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::{Command, Stdio};

use clap::Args;
use controlplane::mesh::{ADMIN_PORT, INBOUND_PORT, OUTBOUND_PORT, PortRanges, chosen_server_mark};
use serde::{Deserialize, Serialize};

use super::sockets::DNS_PORT;
use crate::stdout::print_text;

const TABLE: &str = "inet corelane";
const VIRTUAL_NETWORK: Ipv4Addr = Ipv4Addr::new(240, 240, 0, 0);
/// Paths to try for `nft`. `/usr/sbin` is often missing from the `PATH` of `sudo` or of a service.
const NFT_PROGRAMS: [&str; 3] = ["nft", "/usr/sbin/nft", "/sbin/nft"];

/// Flags of `corelane intercept`.
#[derive(Debug, Args)]
pub(crate) struct InterceptOptions {
    #[command(flatten)]
    rules: Rules,
    /// Ask `corelane cni` on the Kubernetes node to install the rules, and wait for it. Needs no privileges.
    #[arg(long, requires = "no_dns", conflicts_with_all = ["print", "remove"])]
    cni: bool,
    /// Print the rules instead of installing them.
    #[arg(long)]
    print: bool,
    /// Remove the rules.
    #[arg(long)]
    remove: bool,
}

/// The connections to redirect. A pod sends this to the node's agent, which may be of another release.
#[derive(Debug, Args, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Rules {
    /// Numeric ID of the user that runs the sidecar. Its connections are not redirected, so the program
    /// must run as another user.
    #[arg(long, value_name = "UID", required_unless_present = "remove")]
    user: Option<u32>,
    /// Port of the program whose inbound connections go through the sidecar. Can be repeated.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Vec<u16>,
    /// Redirect inbound connections to all TCP ports. Only a sidecar in Kubernetes serves them.
    #[arg(long, conflicts_with = "port")]
    all_ports: bool,
    /// Inbound ports that bypass the sidecar, such as 25,8000-8100.
    #[arg(long, value_name = "PORTS", requires = "all_ports")]
    skip_inbound_ports: Option<PortRanges>,
    /// Destination ports of outbound connections that bypass the sidecar.
    #[arg(long, value_name = "PORTS", requires = "all")]
    skip_outbound_ports: Option<PortRanges>,
    /// Redirect all outbound TCP connections, not only those to Services. The sidecar passes them through.
    #[arg(long)]
    all: bool,
    /// Leave DNS queries alone, as in Kubernetes, where Services have addresses already.
    #[arg(long)]
    no_dns: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NftError {
    #[error("cannot find the program nft; install the package nftables")]
    Missing,
    #[error("cannot run nft: {0}")]
    Io(#[from] io::Error),
    #[error("no permission to change nftables; run `corelane intercept` as root")]
    Permission,
    #[error("nft has refused the rules, and nothing has changed:\n{0}")]
    Refused(String),
}

/// Runs `corelane intercept`.
pub(crate) fn run(options: &InterceptOptions) -> Result<(), String> {
    if options.cni {
        super::cni::request_rules(&options.rules).map_err(|error| error.to_string())?;
        return print_text("the rules are installed\n");
    }
    let servers =
        if options.rules.no_dns { Vec::new() } else { controlplane::mesh::name_servers() };
    let servers: Vec<_> = servers.iter().map(|it| it.ip()).collect();
    // Declaring the table first lets the deletion succeed if there was none.
    let mut script = format!("table {TABLE}\ndelete table {TABLE}\n");
    script.extend(table(&options.rules, &servers).filter(|_| !options.remove));
    if options.print {
        return print_text(&script);
    }
    run_nft(&script).map_err(|error| error.to_string())?;
    if options.remove {
        return print_text("the rules are removed\n");
    }
    // The kernel looks for a route before the rules redirect a packet.
    let needed = servers.iter().copied().chain([IpAddr::V4(Ipv4Addr::new(240, 240, 0, 1))]);
    for address in needed.filter(|address| address.is_ipv4() && !has_route(*address)) {
        eprintln!(
            "warning: there is no route to {address}, so it cannot be redirected; add a default route"
        );
    }
    print_text("the rules are installed; `corelane intercept --remove` removes them\n")
}

/// Installs the rules in the current thread's network namespace, unless it has rules already.
pub(super) fn install_once(rules: &Rules) -> Result<(), NftError> {
    let script = format!("create table {TABLE}\n{}", table(rules, &[]).unwrap_or_default());
    match run_nft(&script) {
        Err(NftError::Refused(message)) if message.contains("File exists") => Ok(()),
        outcome => outcome,
    }
}

fn has_route(address: IpAddr) -> bool {
    // Connecting a UDP socket sends nothing.
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|it| it.connect((address, 9))).is_ok()
}

/// The redirect table in the syntax of `nft -f`; `None` if `options` has no user.
fn table(options: &Rules, name_servers: &[IpAddr]) -> Option<String> {
    let mut output = vec![format!("meta skuid {} return", options.user?)];
    for server in name_servers {
        let family = if server.is_ipv4() { "ip" } else { "ip6" };
        output.push(format!("{family} daddr {server} udp dport 53 redirect to :{DNS_PORT}"));
    }
    output.push(format!(
        "ip daddr {VIRTUAL_NETWORK}/16 meta l4proto tcp redirect to :{OUTBOUND_PORT}"
    ));
    if options.all {
        output.extend(skip(&options.skip_outbound_ports));
        output
            .push(format!("fib daddr type != local meta l4proto tcp redirect to :{OUTBOUND_PORT}"));
    }
    let inbound =
        |port| format!("fib daddr type local tcp dport {port} redirect to :{INBOUND_PORT}");
    let chain = |hook: &str, rules: Vec<String>| {
        let rules: String = rules.iter().map(|rule| format!("    {rule}\n")).collect();
        format!(
            "  chain {hook} {{\n    type nat hook {hook} priority -100; policy accept;\n{rules}  }}\n"
        )
    };
    let mut input: Vec<_> = options.port.iter().map(inbound).collect();
    if options.all_ports {
        input.push(format!("tcp dport {{ {INBOUND_PORT}, {ADMIN_PORT} }} return"));
        input.extend(skip(&options.skip_inbound_ports));
        input.push(format!("fib daddr type local meta l4proto tcp redirect to :{INBOUND_PORT}"));
    }
    let prerouting = chain("prerouting", input);
    let postrouting = mark_name_servers(name_servers);
    Some(format!("table {TABLE} {{\n{}{prerouting}{postrouting}}}\n", chain("output", output)))
}

/// Builds the chain that tells the sidecar to which server a redirected query was sent. IPv6 has no
/// spare loopback addresses for that.
fn mark_name_servers(name_servers: &[IpAddr]) -> String {
    let mark = |(index, server): (u8, &IpAddr)| {
        let source = chosen_server_mark(index);
        format!(
            "    ct status dnat ct original ip daddr {server} udp dport {DNS_PORT} snat ip to {source}\n"
        )
    };
    let servers = (0..=u8::MAX).zip(name_servers).filter(|(_, server)| server.is_ipv4());
    let rules: String = servers.map(mark).collect();

    // A single server needs no mark.
    if name_servers.len() < 2 || rules.is_empty() {
        return String::new();
    }
    format!(
        "  chain postrouting {{\n    type nat hook postrouting priority 100; policy accept;\n{rules}  }}\n"
    )
}

/// Builds the nft rules that exempt `ports` from interception: one per range, since nft rejects a
/// set with overlapping ranges.
fn skip(ports: &Option<PortRanges>) -> impl Iterator<Item = String> {
    let ranges = ports.iter().flat_map(PortRanges::ranges);
    ranges.map(|range| match range.into_inner() {
        (first, last) if first == last => format!("tcp dport {first} return"),
        (first, last) => format!("tcp dport {first}-{last} return"),
    })
}

/// Applies a script as one transaction.
fn run_nft(script: &str) -> Result<(), NftError> {
    let spawn = |program: &&str| {
        let mut command = Command::new(program);
        command.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped()).env("LC_ALL", "C");
        Some(command.spawn())
            .filter(|it| !matches!(it, Err(error) if error.kind() == io::ErrorKind::NotFound))
    };
    let mut child = NFT_PROGRAMS.iter().find_map(spawn).ok_or(NftError::Missing)??;
    // If nft ends early, its message says more than the broken pipe.
    let _ = child.stdin.take().map(|mut input| input.write_all(script.as_bytes()));
    let output = child.wait_with_output()?;
    match String::from_utf8_lossy(&output.stderr).trim_end() {
        _ if output.status.success() => Ok(()),
        message if message.contains("Operation not permitted") => Err(NftError::Permission),
        message => Err(NftError::Refused(message.into())),
    }
}
