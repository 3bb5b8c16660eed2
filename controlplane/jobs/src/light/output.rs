//! Reads job output from a `corelane worker` process. The scheduler requests it with
//! `Order::ReadOutput`.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::calls::JobError;
use crate::job_state::{JobState, SchedulerLocation, call};
use crate::protocol::{LIGHT_OUTPUT, OutputRequest, ProtocolError};
use crate::state::WorkerId;

/// How long a connected worker may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a worker may take to reconnect, for example to a new scheduler.
const RECONNECT_WAIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Why job output on a `corelane worker` process is unavailable.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub(crate) enum OutputError {
    #[error("it is not connected")]
    NotConnected,
    #[error("it does not respond")]
    Timeout,
    #[error("{0}")]
    Failed(String),
}

impl JobState {
    /// Reads job output from a `corelane worker` process, through the node that runs the scheduler.
    pub(crate) async fn light_output(
        self: &Arc<Self>,
        worker: WorkerId,
        request: OutputRequest,
    ) -> Result<Vec<u8>, JobError> {
        let deadline = Instant::now() + RECONNECT_WAIT;
        let encoded = loop {
            match self.ask_scheduler_for_output((worker, request)).await {
                Err(OutputError::NotConnected) if Instant::now() < deadline => {}
                response => break response,
            }
            sleep(RETRY_PAUSE).await;
        };
        let decode = |text| STANDARD.decode(text).map_err(|it| OutputError::Failed(it.to_string()));
        encoded.and_then(decode).map_err(|error| {
            JobError::unavailable(format!(
                "the output is on {worker}, which cannot be reached: {error}"
            ))
        })
    }

    async fn ask_scheduler_for_output(
        &self,
        request: (WorkerId, OutputRequest),
    ) -> Result<String, OutputError> {
        let lead = self.lead().ok_or(OutputError::NotConnected)?;
        if lead == SchedulerLocation::Here {
            return self.request_output(request).await;
        }
        let mut peer = self.peer(&lead).ok_or(OutputError::NotConnected)?;
        let response = call(&mut peer, LIGHT_OUTPUT, &request, 2 * RESPONSE_TIMEOUT).await;
        response.unwrap_or(Err(OutputError::NotConnected))
    }

    /// Orders a worker connected to the local scheduler to send output, and returns the output in
    /// base64.
    pub(crate) async fn request_output(
        &self,
        (worker, request): (WorkerId, OutputRequest),
    ) -> Result<String, OutputError> {
        let chunk = self.outboxes.order_read(worker, request).map_err(|error| match error {
            ProtocolError::Busy => OutputError::Timeout,
            _ => OutputError::NotConnected,
        })?;
        let chunk = timeout(RESPONSE_TIMEOUT, chunk).await.map_err(|_| OutputError::Timeout)?;
        chunk.map_err(|_| OutputError::NotConnected)?.data.map_err(OutputError::Failed)
    }
}
