//! The replicated record of the user's own CA, which signs for workloads in place of a node CA.
//!
//! An issuer is bound to one CA of the nodes. So a new root takes the steps of an ordinary rotation,
//! and nodes never trust it for their own connections. The record has no key.

use raft::peer::{Authority, Validity};
use serde::{Deserialize, Serialize};

/// The public part of an external CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Issuer {
    /// The signing certificate, in DER.
    pub(super) certificate: Vec<u8>,
    /// The certificates that workloads trust, in DER.
    pub(super) roots: Vec<Vec<u8>>,
    /// The period of the certificate in the chain that expires first.
    pub(super) validity: Validity,
}

impl Issuer {
    /// The public part of `authority`; `None` unless it is external.
    pub(super) fn of(authority: &Authority) -> Option<Self> {
        Some(Self {
            validity: authority.chain_validity()?,
            certificate: authority.certificate().to_vec(),
            roots: authority.roots().to_vec(),
        })
    }

    /// Whether `key` signs as this issuer. One certificate can be imported with different roots.
    pub(super) fn matches(&self, key: &Authority) -> bool {
        Self::of(key).as_ref() == Some(self)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Binding {
    /// The certificate of the node CA for which `issuer` signs, in DER.
    node_ca: Vec<u8>,
    issuer: Issuer,
}

/// The external CAs of a cluster: at most those before and after its last rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Issuers(Vec<Binding>);

impl Issuers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The external CA that signs for workloads in place of `node_ca`.
    pub(super) fn get(&self, node_ca: &[u8]) -> Option<&Issuer> {
        self.0.iter().find(|binding| binding.node_ca == node_ca).map(|binding| &binding.issuer)
    }

    /// Sets the external CA of `node_ca`. With `None`, `node_ca` itself signs for workloads.
    pub(super) fn bind(&mut self, node_ca: &[u8], issuer: Option<Issuer>) {
        self.0.retain(|binding| binding.node_ca != node_ca);
        self.0.extend(issuer.map(|issuer| Binding { node_ca: node_ca.to_vec(), issuer }));
    }

    /// Passes the issuer of `old` on to `new`. Earlier bindings end only here, since a member uses
    /// its former node CA for a moment after the last step of a rotation.
    pub(super) fn begin_rotation(&mut self, old: &[u8], new: &[u8]) {
        let issuer = self.get(old).cloned();

        self.0.retain(|binding| binding.node_ca == old);
        self.bind(new, issuer);
    }

    /// Replaces each issuer that has the roots of `new`. Returns whether there was one.
    pub(super) fn replace_intermediate(&mut self, new: &Issuer) -> bool {
        let mut is_replaced = false;
        for binding in self.0.iter_mut().filter(|binding| binding.issuer.roots == new.roots) {
            binding.issuer = new.clone();
            is_replaced = true;
        }
        is_replaced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::machine::{Replicated, Trust};

    fn issuer(certificate: u8, root: u8) -> Issuer {
        let validity = Validity { not_before: 0, not_after: 1 };
        Issuer { certificate: vec![certificate], roots: vec![vec![root]], validity }
    }

    #[test]
    fn a_new_root_takes_the_steps_of_a_rotation() {
        let both = vec![vec![1], vec![2]];
        let trust = Trust { number: 1, signer: 0, authorities: both.clone() };
        let mut state = Replicated { trust, ..Replicated::default() };
        state.issuers.bind(&[2], Some(issuer(11, 10)));
        assert_eq!(state.workload_authorities(both.clone()), [[1], [10]]);

        state.trust.signer = 1;
        assert_eq!(state.workload_authorities(both), [[10], [1]]);
        assert_eq!(state.workload_authorities(vec![vec![2]]), [[10]]);
    }

    #[test]
    fn a_rotation_of_the_nodes_keeps_the_issuer() {
        let mut state = Replicated::default();
        state.issuers.bind(&[1], Some(issuer(11, 10)));
        state.issuers.begin_rotation(&[1], &[2]);
        assert_eq!(state.workload_authorities(vec![vec![1], vec![2]]), [[10]]);

        state.issuers.begin_rotation(&[2], &[3]);
        assert_eq!(state.issuers.get(&[1]), None);
        assert_eq!(state.issuers.get(&[3]), Some(&issuer(11, 10)));
    }

    #[test]
    fn only_an_intermediate_of_the_same_root_is_replaced_at_once() {
        let mut issuers = Issuers::default();
        issuers.bind(&[1], Some(issuer(11, 10)));

        assert!(!issuers.replace_intermediate(&issuer(21, 20)));
        assert!(issuers.replace_intermediate(&issuer(12, 10)));
        assert_eq!(issuers.get(&[1]), Some(&issuer(12, 10)));
    }
}
