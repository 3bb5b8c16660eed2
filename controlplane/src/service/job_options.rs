//! The feature gate for job requests that earlier releases do not know.

use super::ControlPlane;
use crate::cluster::features::{FeatureError, JOB_OPTIONS};
use crate::jobs::JobError;

impl ControlPlane {
    /// Raises the cluster's feature level for a job request that older releases do not know. This
    /// may block.
    pub(crate) fn require_job_options(&self) -> Result<(), JobError> {
        let cluster = self.cluster().map_err(|error| JobError::unavailable(error.to_string()))?;
        let raised = cluster.map_or(Ok(()), |cluster| cluster.require_feature(JOB_OPTIONS, false));
        raised.map_err(|error| {
            let status = if matches!(error, FeatureError::Cluster(_)) { 503 } else { 409 };
            JobError { status, message: error.to_string() }
        })
    }
}
