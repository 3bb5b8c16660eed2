//! `corelane intercept`: installs the nftables rules that redirect a network namespace to its sidecar.

mod probe;
mod table;

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::{Command, Stdio};

use clap::Args;
use controlplane::mesh::PortRanges;
use serde::{Deserialize, Serialize};

pub(super) use self::probe::is_outdated;
use self::table::Tables;
use crate::stdout::print_text;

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

    let tables = Tables::new(&options.rules, &servers).filter(|_| !options.remove);
    if options.print {
        return print_text(&tables.map_or_else(table::removal, |tables| tables.preferred()));
    }
    let Some(tables) = tables else {
        run_nft(&table::removal()).map_err(|error| error.to_string())?;
        return print_text("the rules are removed\n");
    };
    install(&tables).map_err(|error| error.to_string())?;

    // The kernel looks for a route before the rules redirect a packet.
    let needed = servers.iter().copied().chain([IpAddr::V4(Ipv4Addr::new(240, 240, 0, 1))]);
    for address in needed.filter(|address| address.is_ipv4() && !has_route(*address)) {
        eprintln!(
            "warning: there is no route to {address}, so it cannot be redirected; add a default route"
        );
    }
    print_text("the rules are installed; `corelane intercept --remove` removes them\n")
}

/// Installs the preferred tables, or else the plain redirect. Without any table no policy would apply.
fn install(tables: &Tables<'_>) -> Result<(), NftError> {
    let reason = match run_nft(&tables.preferred()) {
        Err(NftError::Refused(reason)) => reason,
        outcome => return outcome,
    };

    run_nft(&tables.plain_redirect())?;
    eprintln!(
        "warning: the kernel or nft lacks a part of the rules, so those of release 0.5.0 are \
         installed. With them, callers of --port bypass the firewall's rules for that port, the \
         program sees them at its own address, and some DNS lookups fail. nft has said:\n{reason}"
    );
    Ok(())
}

/// Installs the rules of a pod in the current thread's network namespace, unless it has rules already.
pub(super) fn install_once(rules: &Rules) -> Result<(), NftError> {
    match run_nft(&table::creation(rules)) {
        Err(NftError::Refused(message)) if message.contains("File exists") => Ok(()),
        outcome => outcome,
    }
}

fn has_route(address: IpAddr) -> bool {
    // Connecting a UDP socket sends nothing.
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|it| it.connect((address, 9))).is_ok()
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
