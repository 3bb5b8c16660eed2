//! Turns the paths of Unix-socket backends into endpoint addresses.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::path::Path;

use rustix::net::SocketAddrUnix;

use crate::net::endpoint::EndpointAddress;
use crate::path_policy::PathPolicy;

/// Maximum number of distinct paths in the lifetime of a process, since none is ever freed.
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
