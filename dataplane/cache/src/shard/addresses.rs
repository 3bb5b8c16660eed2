//! Hands the Redis listeners of `CONFIG SET bind` to shard 0.
//!
//! The shard that runs the command opens the sockets before it replies, so that a client can
//! connect immediately. The mutex is taken only when addresses change, never for a connection or a
//! request.

#![forbid(unsafe_code)]

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::{Mutex, MutexGuard, PoisonError};

use driver::net;
use shards::settings::{BindAddress, Settings};

/// Listening sockets opened by `CONFIG SET bind`, until shard 0 takes them.
#[derive(Debug, Default)]
pub struct NewAddresses(Mutex<Sockets>);

#[derive(Debug, Default)]
struct Sockets {
    /// Sockets that shard 0 has not taken yet.
    new: Vec<(IpAddr, TcpListener)>,
    /// The addresses on which shard 0 accepts.
    open: Vec<IpAddr>,
    /// Optional `bind` addresses (those prefixed with `-`) that the last `CONFIG SET bind` could
    /// not bind.
    skipped: Vec<IpAddr>,
}

/// Whether the two addresses cannot bind the same port. An open `::` may be dual-stack.
fn overlap(open: IpAddr, new: IpAddr) -> bool {
    let is_same_kind = open.is_ipv4() == new.is_ipv4();
    match open.is_unspecified() {
        true => is_same_kind || open.is_ipv6(),
        false => is_same_kind && new.is_unspecified(),
    }
}

impl NewAddresses {
    fn sockets(&self) -> MutexGuard<'_, Sockets> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Listens on each address of `settings` that is not open yet, and returns those addresses.
    ///
    /// # Errors
    /// If a non-optional address cannot be bound.
    pub(crate) fn open(&self, settings: &Settings) -> Result<Vec<IpAddr>, String> {
        let mut sockets = self.sockets();
        let (mut added, mut skipped) = (Vec::new(), Vec::new());
        for BindAddress { ip, is_optional } in settings.addresses() {
            if sockets.open.contains(&ip) || sockets.new.iter().chain(&added).any(|it| it.0 == ip) {
                continue;
            }
            if let Some(open) = sockets.open.iter().find(|open| overlap(**open, ip)) {
                return Err(format!(
                    "{ip} includes {open}, or the reverse: restart the node with another --resp"
                ));
            }
            match net::listen_once(SocketAddr::new(ip, settings.port)) {
                Ok(socket) => added.push((ip, socket)),
                Err(_) if is_optional => skipped.push(ip),
                Err(reason) => return Err(reason),
            }
        }
        let new = added.iter().map(|(ip, _)| *ip).collect();
        sockets.new.extend(added);
        sockets.skipped = skipped;
        Ok(new)
    }

    /// Closes the sockets of `addresses` that shard 0 has not taken.
    pub(crate) fn close(&self, addresses: &[IpAddr]) {
        self.sockets().new.retain(|(ip, _)| !addresses.contains(ip));
    }

    /// Takes the new socket for `ip`, if there is one.
    pub fn take(&self, ip: IpAddr) -> Option<TcpListener> {
        let mut sockets = self.sockets();
        let place = sockets.new.iter().position(|(there, _)| *there == ip)?;
        Some(sockets.new.swap_remove(place).1)
    }

    /// Whether `ip` is an optional address (prefixed with `-`) that the last `CONFIG SET bind`
    /// could not bind. That command has already replied, so the address must not be retried.
    pub fn is_skipped(&self, ip: IpAddr) -> bool {
        self.sockets().skipped.contains(&ip)
    }

    /// Records the addresses on which shard 0 accepts, and closes the sockets that it has not
    /// taken.
    pub fn set_open(&self, open: Vec<IpAddr>) {
        let mut sockets = self.sockets();
        sockets.new.clear();
        sockets.open = open;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_addresses_overlap() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        for (open, new, expect) in [
            ("127.0.0.1", "127.0.0.2", false),
            ("127.0.0.1", "0.0.0.0", true),
            ("0.0.0.0", "127.0.0.1", true),
            ("127.0.0.1", "::", false),
            ("::", "127.0.0.1", true),
            ("::", "::1", true),
            ("0.0.0.0", "::1", false),
        ] {
            assert_eq!(overlap(ip(open), ip(new)), expect, "{open} and {new}");
        }
    }
}
