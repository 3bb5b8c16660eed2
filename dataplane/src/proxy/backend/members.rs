//! Which endpoints each backend has: those of the configuration, and those that its names stand for.
//!
//! Owns the lists, made off the shards. Looks up no name.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use routing::config::{BackendId, ProxySettings};

use crate::net::trusted::TrustedProxies;
use crate::tls::UpstreamTls;

/// What a name of the configuration stands for, with its port there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedName {
    /// Endpoints as any others.
    pub first: Vec<SocketAddr>,
    /// Those that get requests while none of the backend's others does.
    pub reserve: Vec<SocketAddr>,
}

/// What a generation is made of beside its configuration.
#[derive(Clone, Debug, Default)]
pub struct ActiveInputs {
    /// How backends are spoken to that have TLS, by their names.
    pub tls: HashMap<String, UpstreamTls>,
    /// Whose word about clients is taken.
    pub trusted: Arc<TrustedProxies>,
    /// What names stand for, by name and port; a name that has never been looked up is not there.
    pub resolved: HashMap<(String, u16), ResolvedName>,
    /// How long clients and servers may take.
    pub settings: ProxySettings,
}

/// The endpoints of one backend, by their places in the list of all.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendMembers<'a> {
    pub(crate) first: &'a [u32],
    pub(crate) reserve: &'a [u32],
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Members {
    places: Vec<u32>,
    /// Where those of each backend end: the first ones, the reserve.
    ends: Vec<(u32, u32)>,
}

impl Members {
    /// Adds the next backend.
    pub(crate) fn push(&mut self, first: impl IntoIterator<Item = u32>, reserve: &[u32]) {
        self.places.extend(first);
        let end = self.places.len() as u32;
        self.places.extend_from_slice(reserve);
        self.ends.push((end, self.places.len() as u32));
    }

    #[inline]
    pub(crate) fn of(&self, backend: BackendId) -> BackendMembers<'_> {
        let index = backend.0 as usize;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before].1 as usize);
        let (end, all) = self.ends[index];
        let (end, all) = (end as usize, all as usize);
        BackendMembers { first: &self.places[start..end], reserve: &self.places[end..all] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_backend_has_its_own() {
        let mut members = Members::default();
        members.push([3, 1], &[]);
        members.push([], &[]);
        members.push([2], &[5, 4]);
        let of = |n| (members.of(BackendId(n)).first, members.of(BackendId(n)).reserve);
        assert_eq!([of(0), of(1), of(2)], [(&[3, 1][..], &[][..]), (&[], &[]), (&[2], &[5, 4])]);
    }
}
