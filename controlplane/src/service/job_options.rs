//! Rejects job requests that some cluster members' releases do not support.

use jobs::JobError;

use super::ControlPlane;
use crate::cluster::features::{Feature, FeatureError, JOB_OPTIONS, JOB_PIPELINES};

const TASKS: Feature = Feature { name: "a request about tasks or a whole pipeline", level: 5 };
const QUEUES: Feature = Feature { name: "this request about a job or its tasks", level: 6 };

impl ControlPlane {
    /// Raises the cluster's minimum feature level (compatibility version) for a job request that
    /// older releases do not support. This may block.
    pub(crate) fn require_job_level(&self, level: u32) -> Result<(), JobError> {
        let feature = [JOB_OPTIONS, JOB_PIPELINES, TASKS]
            .into_iter()
            .find(|it| it.level >= level)
            .unwrap_or(QUEUES);
        let cluster = self.cluster().map_err(|error| JobError::unavailable(error.to_string()))?;
        let raised = cluster.map_or(Ok(()), |cluster| cluster.require_feature(feature, false));
        raised.map_err(|error| {
            let status = if matches!(error, FeatureError::Cluster(_)) { 503 } else { 409 };
            JobError { status, message: error.to_string() }
        })
    }
}
