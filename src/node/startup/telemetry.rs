//! Starts the threads that write the access log and export traces.

use proxy::{LogSender, TraceSetup};

use super::phase_options::TelemetryOptions;
use crate::node::observe::access_log::{self, LogThread};
use crate::node::observe::traces;

/// The two threads. Dropping this writes the last lines and spans, so it must outlive the shards.
pub(crate) struct Telemetry {
    pub(crate) access_log: Option<LogThread>,
    _traces: Option<LogThread>,
}

/// Each shard's ends of the queues to these threads. A list is empty if its thread does not run.
pub(crate) struct TelemetryPorts {
    pub(crate) access_log: Vec<LogSender>,
    pub(crate) traces: Vec<TraceSetup>,
}

impl Telemetry {
    pub(crate) fn start(
        options: TelemetryOptions,
        shards: usize,
    ) -> Result<(Self, TelemetryPorts), String> {
        let (access_log, log_senders) = access_log::start(options.access_log.as_deref(), shards)?;
        let (traces, trace_senders) =
            traces::start_for(options.collector, "corelane".into(), options.collector_ca, shards)?;

        let percent = options.trace_percent;
        let tracers = trace_senders.into_iter().map(|sender| TraceSetup { sender, percent });
        let ports = TelemetryPorts { access_log: log_senders, traces: tracers.collect() };
        Ok((Self { access_log, _traces: traces }, ports))
    }
}
