//! Predicts the outcome of `cluster switchover` from the status of the pairing. Changes nothing.

use super::{ControlPlane, WriteError};
use crate::cluster::{SwitchoverFailure, SwitchoverPreview, SwitchoverRequest};
use crate::placement::{PairingRole, PairingStatus};

/// The lag from which a source is not asked to seal, in milliseconds.
const MAX_LAG_MS: u64 = 1_000;

/// Why a switchover would fail.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("this cluster is the source; run the command at its standby, {0}")]
    IsSource(String),
    #[error("this standby has no complete copy of {0}, so even --force does not promote it")]
    Incomplete(String),
    #[error("{0}. With --force the switchover proceeds, and may lose writes")]
    NeedsForce(String),
}

impl ControlPlane {
    pub(crate) fn preview_switchover(
        &self,
        request: &SwitchoverRequest,
    ) -> Result<SwitchoverPreview, WriteError> {
        if self.cluster()?.and_then(|cluster| cluster.pairing()).is_none() {
            return Err(WriteError::Refused(SwitchoverFailure::NotAStandby.to_string()));
        }

        // Only the primary knows the lag.
        let nodes = self.status().nodes;
        let mut pairings = nodes.into_iter().filter_map(|node| node.cache?.pairing);
        let pairing = pairings
            .find(|pairing| pairing.lag_ms.is_some())
            .ok_or_else(|| WriteError::Unavailable(SwitchoverFailure::NoPrimary.to_string()))?;

        let mut preview = predict(&pairing, request.force)
            .map_err(|obstacle| WriteError::Refused(obstacle.to_string()))?;
        if request.force {
            preview.warnings.extend(self.memory_shortage());
        } else {
            self.check_switchover()?;
        }
        Ok(preview)
    }
}

fn predict(pairing: &PairingStatus, is_forced: bool) -> Result<SwitchoverPreview, Obstacle> {
    let peer = pairing.peer.clone();
    let lag_ms = pairing.lag_ms.unwrap_or_default();
    let seconds = lag_ms as f64 / 1e3;

    let risk = match pairing.role {
        PairingRole::Sealed if is_forced => Some(format!("{peer} may have taken over already")),
        PairingRole::Source | PairingRole::Sealed => return Err(Obstacle::IsSource(peer)),
        PairingRole::Standby if pairing.resync_percent.is_some() => {
            return Err(Obstacle::Incomplete(peer));
        }
        PairingRole::Standby => pairing.problem.clone().or_else(|| {
            (lag_ms >= MAX_LAG_MS).then(|| format!("the source, {peer}, is {seconds:.1} s ahead"))
        }),
    };

    let warnings = match risk {
        None => Vec::new(),
        Some(risk) if is_forced => {
            vec![format!("the writes of {peer} that this cluster lacks would be lost: {risk}")]
        }
        Some(risk) => return Err(Obstacle::NeedsForce(risk)),
    };
    Ok(SwitchoverPreview { old_source: peer, lag_ms, warnings })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standby(lag_ms: u64) -> PairingStatus {
        PairingStatus {
            peer: "east".into(),
            role: PairingRole::Standby,
            generation: 1,
            lag_ms: Some(lag_ms),
            resync_percent: None,
            problem: None,
        }
    }

    #[test]
    fn a_preview_fails_where_the_switchover_would_and_warns_of_lost_writes() {
        let warnings = |pairing: &PairingStatus, is_forced| {
            predict(pairing, is_forced).map(|preview| preview.warnings.len())
        };
        assert_eq!(warnings(&standby(80), false), Ok(0));
        assert_eq!(warnings(&standby(80), true), Ok(0));

        let cut_off =
            PairingStatus { problem: Some("east is not available".into()), ..standby(80) };
        for pairing in [standby(5_000), cut_off] {
            assert!(matches!(warnings(&pairing, false), Err(Obstacle::NeedsForce(_))));
            assert_eq!(warnings(&pairing, true), Ok(1));
        }

        let partial = PairingStatus { resync_percent: Some(40), ..standby(80) };
        assert_eq!(warnings(&partial, true), Err(Obstacle::Incomplete("east".into())));

        let source = PairingStatus { role: PairingRole::Source, ..standby(80) };
        assert_eq!(warnings(&source, true), Err(Obstacle::IsSource("east".into())));
    }
}
