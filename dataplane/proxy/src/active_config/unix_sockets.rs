//! Turns the paths of Unix-socket backends into endpoint addresses, and checks them again for each
//! connection.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use driver::net::endpoint::EndpointAddress;
use rustix::fs::{Mode, OFlags};
use rustix::net::SocketAddrUnix;

use crate::ProxyError;
use crate::path_policy::{PathPolicy, ResolvedPolicy};

/// Maximum number of distinct Unix socket paths of backends over the life of the process, since
/// their addresses are never freed.
const MAX_SOCKETS: usize = 65_536;

/// The addresses of all Unix sockets that have been backends.
#[derive(Debug, Default)]
pub(super) struct UnixSockets(HashMap<String, &'static SocketAddrUnix>);

impl UnixSockets {
    /// Returns the interned socket address of `path`, or an error message for the operator.
    pub(super) fn address(
        &mut self,
        path: &str,
        policy: &PathPolicy,
    ) -> Result<EndpointAddress, String> {
        let rejected = |reason: &dyn std::fmt::Display| format!("backend unix:{path}: {reason}");
        policy.check(Path::new(path)).map_err(|error| rejected(&error))?;
        if let Some(known) = self.0.get(path) {
            return Ok(EndpointAddress::Unix(known));
        }
        if self.0.len() >= MAX_SOCKETS {
            return Err(rejected(&format!(
                "{MAX_SOCKETS} sockets have been backends; restart the node"
            )));
        }
        let address = SocketAddrUnix::new(path).map_err(|error| rejected(&error))?;
        let address = Box::leak(Box::new(address));
        self.0.insert(path.into(), address);
        Ok(EndpointAddress::Unix(address))
    }
}

/// Checks a backend's Unix socket path on each connect, so that the owner of its directory cannot
/// redirect connections with a symbolic link.
#[derive(Debug)]
pub(crate) struct SocketGuard {
    policy: Arc<PathPolicy>,
    /// The policy of allowed socket paths, resolved when this configuration was activated; `None`
    /// if it allows all paths.
    resolved: Option<ResolvedPolicy>,
}

impl SocketGuard {
    pub(super) fn new(policy: &Arc<PathPolicy>) -> Self {
        Self {
            policy: policy.clone(),
            resolved: (!policy.is_unrestricted).then(|| policy.resolved()),
        }
    }

    /// Opens the Unix socket that `address` currently resolves to, if the path policy allows that
    /// socket. A connection through the descriptor reaches the same socket even if the path
    /// changes. Returns `None` if the address can be used directly.
    ///
    /// Usually the only path lookup is the one that `connect` would make. A bound socket keeps its
    /// directories in the kernel's cache.
    pub(crate) fn pin(&self, address: EndpointAddress) -> Result<Option<OwnedFd>, ProxyError> {
        let Some((path, resolved)) = socket_path(address).zip(self.resolved.as_ref()) else {
            return Ok(None);
        };
        let socket = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let socket = socket.map_err(|_| ProxyError::ConnectFailed)?;
        let pinned = std::fs::read_link(format!("/proc/self/fd/{}", socket.as_raw_fd()));
        let is_pinned = pinned.is_ok();
        // Without /proc, only the path can be checked and used.
        let actual =
            pinned.or_else(|_| path.canonicalize()).map_err(|_| ProxyError::ConnectFailed)?;
        // An allowed directory may be a link that has moved since the generation began.
        let check_again = |_| self.policy.resolved_without_waiting(resolved).check(&actual);
        let checked = resolved.check(&actual).or_else(check_again);
        checked.map_err(|_| ProxyError::PathNotAllowed)?;
        Ok(is_pinned.then_some(socket))
    }
}

fn socket_path(address: EndpointAddress) -> Option<&'static Path> {
    let EndpointAddress::Unix(socket) = address else { return None };
    Some(Path::new(OsStr::from_bytes(socket.path_bytes()?)))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_allowed_directory_may_move_to_a_new_release() {
        let dir = std::env::temp_dir().join(format!("corelane-releases-{}", std::process::id()));
        let (current, socket) = (dir.join("current"), dir.join("current/socket"));
        let release = |name: &str| {
            fs::create_dir_all(dir.join(name))
                .and_then(|()| fs::write(dir.join(name).join("socket"), ""))
                .unwrap();
            symlink(name, dir.join("new"))
                .and_then(|()| fs::rename(dir.join("new"), &current))
                .unwrap();
        };
        release("1");
        let policy =
            Arc::new(PathPolicy { allowed: vec![current.clone()], ..PathPolicy::default() });
        let address = UnixSockets::default().address(socket.to_str().unwrap(), &policy).unwrap();
        let guard = SocketGuard::new(&policy);
        release("2");
        assert!(guard.pin(address).is_ok());
        fs::write(dir.join("outside"), "").and_then(|()| fs::remove_file(&socket)).unwrap();
        symlink("../outside", &socket).unwrap();
        assert_eq!(guard.pin(address).err(), Some(ProxyError::PathNotAllowed));
        fs::remove_dir_all(dir).unwrap();
    }
}
