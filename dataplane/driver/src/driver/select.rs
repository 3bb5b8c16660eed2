//! Selects the I/O driver: io_uring if it is available, otherwise epoll, with the reason.

#![forbid(unsafe_code)]

use std::fmt;
use std::io;

use super::epoll::Epoll;
use super::uring::{BufferPages, Uring};

/// The available I/O drivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverKind {
    /// The `io_uring` driver, for Linux 6.1 and newer.
    Uring,
    /// The `epoll` driver, which works on any kernel.
    Epoll,
    /// A simulated network. It exists only in tests, not on the command line.
    Sim,
}

impl DriverKind {
    /// The driver's name on the command line, in logs, INFO and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uring => "uring",
            Self::Epoll => "epoll",
            Self::Sim => "sim",
        }
    }
}

impl fmt::Display for DriverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The selected I/O driver, and the reason as a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverChoice {
    /// The selected driver.
    pub kind: DriverKind,
    /// The reason for the selection.
    pub reason: String,
}

/// Which driver the operator prefers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverPreference {
    /// io_uring if it is available, otherwise epoll.
    Auto,
    /// Use exactly this driver, with no fallback.
    Only(DriverKind),
}

/// An opened driver, bound to the thread that will use it.
pub enum OpenDriver {
    /// The io_uring driver.
    Uring(Box<Uring>),
    /// The epoll driver.
    Epoll(Box<Epoll>),
}

/// Opens a driver. The probed ring is the one that is used, since a second one might not get its
/// memory.
///
/// # Errors
/// A message for the operator, if the requested driver is unavailable.
pub fn open(preference: DriverPreference) -> Result<(OpenDriver, DriverChoice), String> {
    open_for_shard(preference, 0)
}

/// Opens the driver of a node's shard with this number.
///
/// # Errors
/// As for [`open`].
pub fn open_for_shard(
    preference: DriverPreference,
    shard: usize,
) -> Result<(OpenDriver, DriverChoice), String> {
    // The first shard gets the first clients. The others may never get any.
    let pages = if shard == 0 { BufferPages::Prefaulted } else { BufferPages::OnDemand };
    let epoll = |reason: String| match Epoll::new() {
        Ok(driver) => Ok((
            OpenDriver::Epoll(Box::new(driver)),
            DriverChoice { kind: DriverKind::Epoll, reason },
        )),
        Err(error) => Err(format!("epoll could not be set up: {error}")),
    };
    match preference {
        DriverPreference::Only(DriverKind::Epoll) => return epoll("asked for".into()),
        DriverPreference::Only(DriverKind::Sim) => {
            return Err("the simulated driver is only for tests".into());
        }
        DriverPreference::Auto | DriverPreference::Only(DriverKind::Uring) => {}
    }
    match (Uring::with_buffers(pages), preference) {
        (Ok(driver), _) => {
            let is_explicit = preference != DriverPreference::Auto;
            let reason =
                if is_explicit { "asked for" } else { "the kernel offers all that the ring needs" };
            let choice = DriverChoice { kind: DriverKind::Uring, reason: reason.into() };
            Ok((OpenDriver::Uring(Box::new(driver)), choice))
        }
        (Err(error), DriverPreference::Auto) => epoll(explain_uring_error(&error)),
        (Err(error), DriverPreference::Only(_)) => Err(explain_uring_error(&error)),
    }
}

/// Probes io_uring once, as a shard would use it, and falls back to epoll.
pub fn auto() -> DriverChoice {
    match Uring::new() {
        Ok(_) => DriverChoice {
            kind: DriverKind::Uring,
            reason: "the kernel offers all that the ring needs".into(),
        },
        Err(error) => DriverChoice { kind: DriverKind::Epoll, reason: explain_uring_error(&error) },
    }
}

/// Checks that io_uring is available, when it was requested explicitly.
///
/// # Errors
/// A message for the operator, if io_uring is unavailable.
pub fn uring() -> Result<DriverChoice, String> {
    Uring::new().map_err(|error| explain_uring_error(&error))?;
    Ok(DriverChoice { kind: DriverKind::Uring, reason: "asked for".into() })
}

/// Selects the epoll driver without probing io_uring, for when the operator has asked for epoll.
pub fn epoll() -> DriverChoice {
    DriverChoice { kind: DriverKind::Epoll, reason: "asked for".into() }
}

fn explain_uring_error(error: &io::Error) -> String {
    match error.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
        Some(rustix::io::Errno::PERM | rustix::io::Errno::ACCESS) => {
            "io_uring is forbidden here (seccomp profile or sysctl kernel.io_uring_disabled)".into()
        }
        // Podman's default seccomp profile returns ENOSYS, and Docker's returns EPERM.
        Some(rustix::io::Errno::NOSYS) => {
            "this kernel has no io_uring, or a seccomp profile hides it".into()
        }
        Some(rustix::io::Errno::NOMEM) => {
            let limit = host_info::rlimit(host_info::Resource::Memlock);
            out_of_memory(&host_info::kernel_release(), limit.current).into()
        }
        Some(rustix::io::Errno::INVAL) => {
            "this kernel's io_uring lacks what is needed (6.1 or newer has it)".into()
        }
        _ => format!("io_uring could not be set up: {error}"),
    }
}

/// Explains an ENOMEM from io_uring. Linux 6.14 and later count a ring as locked memory, and 5.12
/// to 6.13 do not.
fn out_of_memory(release: &str, locked_bytes: Option<u64>) -> &'static str {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    let mut number = || numbers.next().and_then(Result::ok).unwrap_or_default();
    let version = (number(), number());
    if version >= (6, 14) && locked_bytes.is_some() {
        "too little locked memory for io_uring (raise `ulimit -l` or LimitMEMLOCK)"
    } else {
        "the kernel has too little free memory in one piece for io_uring (`echo 1 > \
         /proc/sys/vm/compact_memory` may help)"
    }
}

#[cfg(test)]
mod tests {
    use super::out_of_memory;

    #[test]
    fn advice_fits_the_kernel() {
        for (release, locked_bytes, word) in [
            ("6.1.0-18-amd64", Some(0), "in one piece"),
            ("6.13.7", Some(0), "in one piece"),
            ("6.14.0", Some(65_536), "ulimit -l"),
            ("6.18.44-fc", Some(0), "ulimit -l"),
            ("7.0", Some(0), "ulimit -l"),
            ("6.18.44", None, "in one piece"),
        ] {
            let message = out_of_memory(release, locked_bytes);
            assert!(message.contains(word), "{release}: {message}");
        }
    }
}
