//! Builds each shard's proxy setup at startup.

use std::sync::Arc;

use dataplane::proxy::{
    ActiveConfig, ActiveInputs, EndpointRegistry, LogSender, Setup, TraceSetup,
};
use dataplane::publish::{Publisher, publication};
use dataplane::shard::ShardHandle;
use routing::config::CompiledConfig;

use crate::node::config::listeners::Listeners;

/// The published proxy configuration, and the setups not yet handed to shards.
pub(crate) struct ProxySetups {
    pub(crate) served: Publisher<ActiveConfig>,
    setups: std::vec::IntoIter<Setup>,
}

impl ProxySetups {
    /// Creates one proxy setup per shard.
    pub(crate) fn new(
        listeners: &Listeners,
        (config, inputs): (CompiledConfig, &ActiveInputs),
        endpoints: &mut EndpointRegistry,
        node: &[Arc<ShardHandle>],
        (senders, tracers): (Vec<LogSender>, Vec<TraceSetup>),
        (files, seed): (u64, u64),
    ) -> Result<Self, String> {
        let served = publication(listeners.serve(config, endpoints, inputs)?);
        let (mut senders, mut tracers) = (senders.into_iter(), tracers.into_iter());
        let setups = node.iter().zip(0..).map(|(control, n)| Setup {
            served: served.clone(),
            stats: control.protocols.http.clone(),
            causes: control.protocols.http_errors.clone(),
            log: senders.next(),
            traces: tracers.next(),
            descriptors: files,
            seed: seed.rotate_left(n),
        });
        let setups: Vec<Setup> = setups.collect();
        Ok(Self { served, setups: setups.into_iter() })
    }

    /// Takes the setup for the next shard.
    pub(crate) fn next(&mut self) -> Option<Setup> {
        self.setups.next()
    }
}
