//! The flags that each phase of the start needs. Only the check sees all of them.

use std::path::PathBuf;
use std::sync::Arc;

use controlplane::{Join, PeerPort};
use net::acme::AcmeSettings;
use net::otlp::Collector;

use super::body_storage::SpoolOptions;
use super::storage::StorageFlags;
use crate::node::cluster::replication::Membership;
use crate::node::cluster::scheduler::JobOptions;
use crate::node::config::kubernetes::ControllerOptions;
use crate::node::config::{acme, control};
use crate::node::observe::access_log;
use crate::node::observe::log_options::LogFormat;
use crate::node::options::{DriverFlag, ServeOptions};
use crate::node::redis_server::RedisServerSetup;
use crate::node::sentinel::options::ReplicaOptions;

/// The options of the phases after the check, in their order.
pub(crate) struct PhaseOptions {
    pub(crate) telemetry: TelemetryOptions,
    pub(crate) data_plane: DataPlaneOptions,
    pub(crate) control: ControlOptions,
    /// The directives of `corelane redis-server`, for the loading of the keys.
    pub(crate) redis_server: Option<Arc<RedisServerSetup>>,
    pub(crate) take_over: TakeOverOptions,
    pub(crate) banner: BannerOptions,
}

pub(crate) struct TelemetryOptions {
    pub(crate) access_log: Option<PathBuf>,
    pub(crate) collector: Option<Collector>,
    /// The file with further CAs for the collector.
    pub(crate) collector_ca: Option<PathBuf>,
    pub(crate) trace_percent: u8,
}

pub(crate) struct DataPlaneOptions {
    pub(crate) storage: StorageFlags,
    pub(crate) spool: SpoolOptions,
    pub(crate) jobs: JobOptions,
    pub(crate) membership: Membership,
    pub(crate) redis_server: Option<Arc<RedisServerSetup>>,
    pub(crate) response_cache_bytes: Option<u64>,
    /// The value of `--resp-announce`.
    pub(crate) announced: Option<replication::Endpoint>,
}

pub(crate) struct ControlOptions {
    pub(crate) peer: PeerFlags,
    pub(crate) kubernetes: ControllerOptions,
    /// Why the node rejects `corelane apply`, if its configuration has another source.
    pub(crate) read_only: Option<String>,
    pub(crate) admin_access: Option<PathBuf>,
    pub(crate) sums_shard_metrics: bool,
    pub(crate) drain_seconds: u32,
    pub(crate) driver: DriverFlag,
}

/// How the node finds its cluster, and what it is there.
pub(crate) struct PeerFlags {
    pub(crate) address: Option<PeerPort>,
    pub(crate) join: Option<Join>,
    pub(crate) is_proxy_only: bool,
    pub(crate) trust_domain: Option<String>,
}

pub(crate) struct TakeOverOptions {
    pub(crate) sentinel: ReplicaOptions,
    pub(crate) acme: Option<AcmeSettings>,
}

pub(crate) struct BannerOptions {
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) format: LogFormat,
    /// Whether standard output belongs to the access log.
    pub(crate) to_stderr: bool,
}

impl PhaseOptions {
    pub(crate) fn new(options: &ServeOptions) -> Self {
        let telemetry = TelemetryOptions {
            access_log: options.access_log.clone(),
            collector: options.otlp.clone(),
            collector_ca: options.upstream_ca.clone(),
            trace_percent: options.trace_percent,
        };
        let data_plane = DataPlaneOptions {
            storage: StorageFlags::new(options),
            spool: SpoolOptions::new(options),
            jobs: JobOptions::new(options),
            membership: Membership::new(options),
            redis_server: options.redis_server.clone(),
            response_cache_bytes: options.proxy_cache_memory,
            announced: options.resp_announce.clone(),
        };

        let peer = PeerFlags {
            address: options.peer.clone(),
            join: options.join.clone().or_else(|| Some(options.join_file.clone()?.0)),
            is_proxy_only: options.proxy_only,
            trust_domain: options.trust_domain.clone(),
        };
        let control = ControlOptions {
            peer,
            kubernetes: ControllerOptions::new(options),
            read_only: control::read_only_reason(options),
            admin_access: options.admin_access.clone(),
            sums_shard_metrics: options.sum_shard_metrics,
            drain_seconds: options.drain_timeout,
            driver: options.driver,
        };

        let take_over =
            TakeOverOptions { sentinel: options.replica.clone(), acme: acme::settings(options) };
        let banner = BannerOptions {
            password_file: options.requirepass_file.clone(),
            format: options.log.format,
            to_stderr: access_log::is_stdout(options.access_log.as_deref()),
        };

        let redis_server = options.redis_server.clone();
        Self { telemetry, data_plane, control, redis_server, take_over, banner }
    }
}
