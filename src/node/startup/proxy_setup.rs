//! Builds the initial proxy state of each shard at startup.

use std::sync::Arc;

use dataplane::publish::{Publisher, publication};
use dataplane::shard::ShardHandle;
use proxy::enqueue::TaskPort;
use proxy::{
    ActiveConfig, ActiveInputs, BodyStorage, EndpointRegistry, LogSender, Setup, TraceSetup,
};
use routing::config::CompiledConfig;

use crate::node::config::listeners::Listeners;

/// The published proxy configuration, and the per-shard initial proxy states that have not been
/// handed out yet.
pub(crate) struct ProxySetups {
    pub(crate) served: Publisher<ActiveConfig>,
    setups: std::vec::IntoIter<Setup>,
}

impl ProxySetups {
    /// Creates the initial proxy state for each shard.
    pub(crate) fn new(
        listeners: &Listeners,
        (config, inputs): (CompiledConfig, &ActiveInputs),
        endpoints: &mut EndpointRegistry,
        node: &[Arc<ShardHandle>],
        (senders, tracers): (Vec<LogSender>, Vec<TraceSetup>),
        (files, seed): (u64, u64),
        body_storage: &Arc<BodyStorage>,
    ) -> Result<Self, String> {
        let served = publication(listeners.serve(config, endpoints, inputs)?);
        let (mut senders, mut tracers) = (senders.into_iter(), tracers.into_iter());
        let setups = node.iter().zip(0..).map(|(control, n)| Setup {
            served: served.clone(),
            stats: control.protocols.http.clone(),
            causes: control.protocols.http_errors.clone(),
            log: senders.next(),
            traces: tracers.next(),
            tasks: None,
            descriptors: files,
            body_storage: body_storage.clone(),
            seed: seed.rotate_left(n),
        });
        let setups: Vec<Setup> = setups.collect();
        Ok(Self { served, setups: setups.into_iter() })
    }

    /// Gives each shard its rings to the job scheduler.
    pub(crate) fn connect_tasks(&mut self, ports: Vec<TaskPort>) {
        for (setup, port) in self.setups.as_mut_slice().iter_mut().zip(ports) {
            setup.tasks = Some(port);
        }
    }

    /// Takes the initial proxy state for the next shard.
    pub(crate) fn next(&mut self) -> Option<Setup> {
        self.setups.next()
    }
}
