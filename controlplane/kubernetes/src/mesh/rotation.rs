//! Replaces the CA that signs the certificates of pods, with an overlap in which both are trusted.
//!
//! ```text
//! [old] --> [old, new] --> [new, old] --> [new]        the first CA signs
//! ```
//! Sidecars renew their certificate when the first CA changes. The anchor, by which they know the
//! control plane, stays the same.

use raft::peer::Authority;
use serde::{Deserialize, Serialize};

/// The CAs that sidecars trust.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Signers {
    /// The CA that currently signs pod certificates.
    pub(super) current: Authority,
    /// The CA that will sign after the next rotation step.
    next: Option<Authority>,
    /// The CA that signed pod certificates before the last rotation step.
    previous: Option<Authority>,
}

impl Signers {
    pub(super) fn only(current: Authority) -> Self {
        Self { current, next: None, previous: None }
    }

    /// The certificates of all trusted CAs in DER, with the signer first.
    pub(super) fn certificates(&self) -> Vec<Vec<u8>> {
        let all = [&self.current].into_iter().chain(&self.next).chain(&self.previous);
        all.flat_map(|authority| authority.roots().iter().cloned()).collect()
    }

    /// The signers that lead to the user's own CA `issuer`; `None` if nothing changes now. Under a
    /// trusted root, it replaces its predecessor at once. A new root waits for a running rotation.
    pub(super) fn towards(&self, issuer: &Authority) -> Option<Self> {
        let mut signers = self.clone();
        let target = signers.next.as_mut().unwrap_or(&mut signers.current);

        if target.has_certificates_of(issuer) {
            return None;
        }
        if target.roots() == issuer.roots() {
            *target = issuer.clone();
            return Some(signers);
        }
        (!self.is_rotating()).then(|| Self { next: Some(issuer.clone()), ..signers })
    }

    pub(super) fn is_rotating(&self) -> bool {
        self.next.is_some() || self.previous.is_some()
    }

    /// Advances the CA rotation by one step, or starts a new rotation if none is in progress.
    pub(super) fn step(&self) -> Result<Self, String> {
        let current = self.current.clone();
        Ok(match (&self.next, &self.previous) {
            (Some(next), _) => Self { previous: Some(current), ..Self::only(next.clone()) },
            (None, Some(_)) => Self::only(current),
            (None, None) => Self { next: Some(Authority::create()?), ..Self::only(current) },
        })
    }

    /// The name of the rotation phase, for logs.
    pub(super) fn phase(&self) -> &'static str {
        match (&self.next, &self.previous) {
            (Some(_), _) => "sidecars learn of the new CA",
            (None, Some(_)) => "the new CA signs",
            (None, None) => "the old CA is no longer trusted",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_with_another_root_is_trusted_before_it_signs() {
        let own = Signers::only(Authority::create().unwrap());
        let issuer = Authority::create().unwrap();

        let first_step = own.towards(&issuer).unwrap();
        assert_eq!(first_step.certificates(), [own.current.roots(), issuer.roots()].concat());
        assert!(first_step.towards(&issuer).is_none());
        assert!(first_step.towards(&Authority::create().unwrap()).is_none());

        let second_step = first_step.step().unwrap();
        assert!(second_step.current.has_certificates_of(&issuer));
        assert!(second_step.towards(&issuer).is_none());
    }

    #[test]
    fn neighbouring_steps_trust_each_other() {
        let mut steps = vec![Signers::only(Authority::create().unwrap())];
        (0..3).for_each(|n| steps.push(steps[n].step().unwrap()));
        assert!(steps.iter().map(Signers::is_rotating).eq([false, true, true, false]));
        let trusted: Vec<_> = steps.iter().map(Signers::certificates).collect();
        for pair in trusted.windows(2) {
            assert!(pair[0].contains(&pair[1][0]) && pair[1].contains(&pair[0][0]));
        }
        assert!(!trusted[3].contains(&trusted[0][0]));
    }
}
