//! Finds what the host lacks, for the log at startup and for `corelane status`.
//!
//! The node works despite each of these, so none counts as a problem or fails a health check.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};

use controlplane::stats::HostWarning;
use driver::{DriverChoice, DriverKind};
use jobs::SharedFate;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, openat2, statx};
use rustix::io::Errno;
use rustix::process::{PidfdFlags, getpid, pidfd_open};
use shards::settings::Settings;

use crate::node::options::DriverFlag;

/// The kernel's default of `vm.max_map_count`.
const DEFAULT_MAX_MAPPINGS: usize = 65_530;
/// A limit of open files that allows this many connections needs no warning. It is the default
/// `maxclients` of Redis.
const AMPLE_CONNECTIONS: u32 = 10_000;

/// The results of the checks at startup.
#[derive(Debug)]
pub(crate) struct HostCheck {
    at_start: Vec<HostWarning>,
}

impl HostCheck {
    /// Checks the host, and logs a warning for each lack. `driver` is the result of `flag`.
    pub(crate) fn run(flag: DriverFlag, driver: &DriverChoice, settings: &Settings) -> Self {
        let mut at_start: Vec<_> =
            ca_certificates().into_iter().chain(descriptors(settings)).collect();
        at_start.extend(system_calls());
        log(at_start.iter().cloned());
        // The shards have logged this one.
        if flag == DriverFlag::Auto && driver.kind == DriverKind::Epoll {
            at_start.push(warning(
                "system_call",
                format!("{}; shards use epoll instead", driver.reason),
                "That needs slightly more CPU time. `--driver epoll` accepts it.",
            ));
        }
        Self { at_start }
    }

    /// Adds the advice for a node that shares the fate of its commands.
    pub(crate) fn with_shared_fate(mut self, cause: Option<SharedFate>) -> Self {
        if let Some(cause) = cause {
            let cause =
                format!("a command that runs out of memory can end this node, since {cause}");
            let remedy = "Run commands in a separate `corelane worker`, and start the node without --worker.";

            tracing::warn!("{cause}. {remedy}");
            self.at_start.push(warning("shared_fate", cause, remedy));
        }
        self
    }

    /// The warnings from startup, and the current one about memory mappings.
    pub(crate) fn warnings(&self) -> Vec<HostWarning> {
        self.at_start.iter().cloned().chain(own_mappings()).collect()
    }
}

/// Logs what the host lacks for a sidecar, and raises its limit of open files. The shard logs its
/// choice of a driver.
pub(crate) fn check_for_sidecar() {
    // A proxied connection has two sockets.
    let connections = u32::try_from(driver::net::raise_file_limit() / 2).unwrap_or(u32::MAX);
    log(ca_certificates().into_iter().chain(open_files(connections)));
}

/// Logs what the host lacks for a worker.
pub(crate) fn check_for_worker() {
    log(ca_certificates().into_iter().chain(system_calls()));
}

/// Logs `warnings`, and the one about memory mappings.
fn log(warnings: impl Iterator<Item = HostWarning>) {
    for HostWarning { cause, remedy, .. } in warnings.chain(own_mappings()) {
        tracing::warn!("{cause}. {remedy}");
    }
}

fn warning(kind: &str, cause: impl Into<String>, remedy: &str) -> HostWarning {
    HostWarning { kind: kind.into(), cause: cause.into(), remedy: remedy.into() }
}

fn ca_certificates() -> Option<HostWarning> {
    rustls_native_certs::load_native_certs().certs.is_empty().then(|| {
        warning(
            "ca_certificates",
            "the system has no CA certificates, so no public HTTPS server is trusted for ACME, \
             token issuers, webhooks, jobs or backends",
            "Install the package ca-certificates or set SSL_CERT_FILE, and restart.",
        )
    })
}

fn descriptors(settings: &Settings) -> Option<HostWarning> {
    // `maxclients` is capped at this limit.
    open_files(settings.sources.client_limit.filter(|limit| *limit <= settings.maxclients)?)
}

fn open_files(connections: u32) -> Option<HostWarning> {
    (connections < AMPLE_CONNECTIONS).then(|| {
        warning(
            "open_files",
            format!(
                "the limit of open files leaves descriptors for only {connections} connections"
            ),
            "Raise the hard limit with `ulimit -n` or LimitNOFILE, and restart.",
        )
    })
}

fn own_mappings() -> Option<HostWarning> {
    let limit = fs::read_to_string("/proc/sys/vm/max_map_count").ok()?.trim().parse().ok()?;
    let lines = BufReader::new(File::open("/proc/self/maps").ok()?).split(b'\n');
    mappings(lines.map_while(Result::ok).count(), limit)
}

fn mappings(used: usize, limit: usize) -> Option<HostWarning> {
    (limit < DEFAULT_MAX_MAPPINGS || used >= limit / 10 * 9).then(|| {
        warning(
            "memory_mappings",
            format!(
                "vm.max_map_count allows only {limit} memory mappings, of which {used} are in \
                 use; allocations fail at that limit"
            ),
            "Raise it, as with `sysctl vm.max_map_count=1048576`.",
        )
    })
}

/// Tries the system calls for which the node has a fallback.
fn system_calls() -> impl Iterator<Item = HostWarning> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let calls = [
        (
            "openat2",
            openat2(CWD, c"/", flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS).err(),
            "static files fall back to opening one directory at a time, and jobs in containers \
             can mount only exactly allowed paths",
        ),
        (
            "pidfd_open",
            pidfd_open(getpid(), PidfdFlags::empty()).err(),
            "jobs fall back to polling for the end of their commands",
        ),
        (
            "statx",
            statx(CWD, c"/", AtFlags::empty(), StatxFlags::INO).err(),
            "static files fall back to fstat, which can wait for a network file system",
        ),
    ];
    calls.into_iter().filter_map(|(name, error, fallback)| {
        let state = match error? {
            Errno::NOSYS => "is missing from this kernel or forbidden by a sandbox",
            Errno::PERM => "is forbidden by a sandbox",
            _ => return None,
        };
        Some(warning(
            "system_call",
            format!("the system call {name} {state}; {fallback}"),
            "To avoid that, use Linux 5.8 or newer, and allow the call in the seccomp profile or \
             the systemd unit.",
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::mappings;

    #[test]
    fn mappings_are_named_if_the_limit_is_lowered_or_nearly_reached() {
        assert!(mappings(300, 65_530).is_none());
        assert!(mappings(60_000, 1_048_576).is_none());
        assert!(mappings(300, 4_000).is_some_and(|it| it.cause.contains("only 4000")));
        assert!(mappings(60_000, 65_530).is_some_and(|it| it.cause.contains("60000 are in use")));
    }
}
