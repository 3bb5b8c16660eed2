//! Obtains a new certificate for this node, also when other nodes reject its current one because of
//! its dates.

use raft::peer::{
    CallRejection, GenerateError, Identity, NodeKey, RenewalError, RenewalRequest, VALID,
    call_before_joining, fingerprint, is_premature,
};
use raft::{GroupStatus, now_ms};

use super::NODES;
use super::member::{Member, RENEW, SHORT, lock};

/// The RPC number of a [`RenewalRequest`], which needs no client certificate.
pub(super) const RENEW_INVALID: u8 = 81;

/// A certificate in DER, and its expiry in Unix milliseconds.
type Certified = (Vec<u8>, u64);

/// Why this node has not obtained a new certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum CertifyError {
    #[error("no leader is known")]
    NoLeader,
    #[error("the leader's address is not known")]
    NoLeaderAddress,
    #[error("no other node is known")]
    NoOtherNode,
    #[error(transparent)]
    NewKey(#[from] GenerateError),
    /// The error of the call to the leader.
    #[error("{0}")]
    Leader(String),
    #[error("{address}: {source}")]
    Member { address: String, source: std::io::Error },
    #[error(transparent)]
    Request(#[from] RenewalError),
    #[error(transparent)]
    Encoding(#[from] serde_json::Error),
}

/// Why other nodes reject a certificate that expires at `until_ms`, if they do.
pub(super) fn date_fault(until_ms: u64, now_ms: u64) -> Option<&'static str> {
    if until_ms <= now_ms {
        return Some("has expired");
    }
    is_premature(until_ms, now_ms).then_some("is not valid yet, because a clock was or is wrong")
}

/// Whether a certificate is invalid now, or half of its lifetime is over.
pub(super) fn is_due(until_ms: u64, now_ms: u64) -> bool {
    let half_ms = VALID.whole_milliseconds().unsigned_abs() as u64 / 2;
    now_ms + half_ms >= until_ms || date_fault(until_ms, now_ms).is_some()
}

impl Member {
    /// Generates a new node key and obtains a certificate for it. Open connections are not affected.
    pub(super) async fn certify_again(
        &self,
        identity: &mut Identity,
        status: &GroupStatus,
    ) -> Result<(), CertifyError> {
        let key = NodeKey::create()?;

        let certified = if let Ok(certified) = self.certify(identity.node, &key.public()) {
            certified
        } else if date_fault(identity.until_ms, now_ms()).is_some() {
            self.ask_without_certificate(identity, &key, status).await?
        } else {
            let leader = status.leader.ok_or(CertifyError::NoLeader)?;
            let address = status.members.get(&leader).ok_or(CertifyError::NoLeaderAddress)?;
            self.ask((leader, address), RENEW, &key.public(), SHORT)
                .await
                .map_err(CertifyError::Leader)?
        };

        (identity.certificate, identity.until_ms) = certified;
        identity.key = key.to_der();
        Ok(())
    }

    /// Asks one member after the other, since this node may know neither the leader nor the voters.
    async fn ask_without_certificate(
        &self,
        identity: &Identity,
        key: &NodeKey,
        status: &GroupStatus,
    ) -> Result<Certified, CertifyError> {
        let request = RenewalRequest::new(identity, key)?;
        let body = serde_json::to_vec(&request)?;

        let mut others: Vec<_> =
            status.members.iter().filter(|it| *it.0 != identity.node).collect();
        others.sort_by_key(|(node, _)| !status.voters.contains(node));

        let mut first_error = None;
        for (node, listed) in others {
            let address = self.endpoint.address_of(*node).unwrap_or_else(|| listed.clone());
            for authority in identity.authorities.iter().map(|it| fingerprint(it)) {
                let call = (NODES, RENEW_INVALID);
                let response = call_before_joining(&address, authority, call, &body, SHORT).await;
                self.record_contact(&response);

                match response {
                    Ok(body) => return Ok(serde_json::from_slice(&body)?),
                    Err(source) => {
                        first_error.get_or_insert(CertifyError::Member {
                            address: address.clone(),
                            source,
                        });
                    }
                }
            }
        }
        Err(first_error.unwrap_or(CertifyError::NoOtherNode))
    }

    /// Serves [`RENEW_INVALID`].
    pub(super) fn renew_invalid(
        &self,
        request: &RenewalRequest,
    ) -> Result<Certified, CallRejection> {
        let authorities = lock(&self.saved).identity.authorities.clone();
        let node = request.verify(&authorities).map_err(|error| error.to_string())?;

        if self.replicated.borrow().removed.contains(&node) {
            return Err(CallRejection::Removed(format!(
                "node {node} was removed from the cluster"
            )));
        }
        if !self.group.status().members.contains_key(&node) {
            return Err(format!("node {node} is no member of the cluster").into());
        }

        let certified = self.certify(node, &request.public_key)?;
        tracing::info!("node {node} gets a new certificate, because its own is not valid now");
        Ok(certified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_due_at_half_of_its_life_and_whenever_it_is_invalid() {
        const HOUR_MS: u64 = 3_600_000;
        let until_ms = 1_000 * HOUR_MS;

        for (hours_left, is_renewed, is_invalid) in [
            (0, true, true),
            (36, true, false),
            (37, false, false),
            (72, false, false),
            (96, false, false), // signed by a clock in another time zone
            (98, true, true),
            (720, true, true),
        ] {
            let now_ms = until_ms - hours_left * HOUR_MS;
            assert_eq!(is_due(until_ms, now_ms), is_renewed, "{hours_left}");
            assert_eq!(date_fault(until_ms, now_ms).is_some(), is_invalid, "{hours_left}");
        }
    }
}
