//! Builds the shards' settings from flags, files and system limits, and the node details for INFO.

use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use documents::resources::model::Keyspace;
use driver::net;
use shards::command::{ClusterNode, NodeInfo};
use shards::settings::Settings;
use shards::settings::lasting::add_value;
pub(crate) use store::config_text::first_line;
use store::persistence::Durability;

use super::budgets::{MemoryBudgets, own_descriptors};
use crate::node::config::{flag_file, keyspace};
use crate::node::options::{ClusterKeyEvents, ServeOptions};
use crate::node::random::{random, random_hex};

const LOG_TARGET: &str = "corelane::node_settings";

/// The node refuses to start if its file limit allows fewer clients than this.
const MIN_CLIENTS: u64 = 32;

/// The initial settings. Flags take precedence over the Keyspace.
///
/// # Errors
/// Returns a one-line error message for the operator.
pub(crate) fn settings(options: &ServeOptions, keyspace: &Keyspace) -> Result<Settings, String> {
    let mut settings = Settings { limit_buckets: options.limit_buckets, ..Settings::default() };
    settings.durability = Durability::Everysec;
    settings.process_nonce = u32::from_ne_bytes(random()?);
    settings.key_shards = options.key_shards.fixed().unwrap_or(0);

    settings.broadcasts_key_events = options.cluster_key_events == ClusterKeyEvents::All;
    settings.cycles_key_shards = options.debug_cycle_key_shards;
    settings.connection_shards = options.connection_shards.unwrap_or(0);
    settings.durability =
        options.durability.map(Into::into).or(keyspace.durability).unwrap_or(Durability::Everysec);
    let appendfsync = match settings.durability {
        Durability::None => ("appendfsync", "no".into()),
        durability => ("appendfsync", durability.name().into()),
    };
    if let Some(bytes) = MemoryBudgets::of_process().redis_clients {
        settings.sources.defaults.insert("maxmemory-clients", bytes.to_string().into());
    }
    if let Some(server) = &options.redis_server {
        settings.sources.defaults.extend([appendfsync]);
        server.configure(&mut settings);
    } else {
        let sources = &mut settings.sources;
        sources
            .flags
            .extend(options.maxmemory.map(|bytes| ("maxmemory", bytes.to_string().into())));
        if let Some(policy) = &options.maxmemory_policy {
            add_value(&mut sources.flags, "maxmemory-policy", policy.as_bytes())
                .map_err(|error| format!("--maxmemory-policy {policy}: {error}"))?;
        }
        if options.durability.is_some() { &mut sources.flags } else { &mut sources.defaults }
            .extend([appendfsync]);
        settings.apply_sources(keyspace::values(keyspace)?);
    }
    if let Some(path) = &options.resp_socket {
        settings.unixsocket = path.display().to_string();
    }
    if let Some(path) = &options.requirepass_file {
        settings.requirepass = password(path)?;
        settings.sources.password_file = Some(path.clone());
    }
    options.replica.configure(&mut settings)?;
    options.memcached.configure(&mut settings)?;
    Ok(settings)
}

/// Caps `maxclients` at the open-file limit. Returns the descriptors left for connections.
///
/// # Errors
/// If fewer than 32 descriptors are left.
pub(crate) fn limit_clients(settings: &mut Settings, shards: usize) -> Result<u64, String> {
    let own = own_descriptors(shards);
    let files = net::raise_file_limit();
    host_info::descriptors::keep_reserve();

    let left = files.saturating_sub(own);
    if left < MIN_CLIENTS {
        let enough = (own + MIN_CLIENTS).next_power_of_two().max(1024);
        return Err(format!(
            "only {files} open files are allowed; raise `ulimit -n` (or LimitNOFILE) to {enough} \
             or more"
        ));
    }
    if left < u64::from(settings.maxclients) {
        settings.maxclients = left as u32;
    }
    settings.sources.client_limit = left.try_into().ok();
    Ok(left)
}

fn password(path: &Path) -> Result<Vec<u8>, String> {
    let text = String::from_utf8(flag_file::read("--requirepass-file", path)?)
        .map_err(|_| format!("--requirepass-file {}: save the file as UTF-8", path.display()))?;
    let line = first_line(&text);
    if line.is_empty() {
        return Err(format!("--requirepass-file {}: the first line is empty", path.display()));
    }
    if line.trim() != line {
        tracing::warn!(
            target: LOG_TARGET, file = %path.display(),
            "the password begins or ends with a space, which clients must send, too"
        );
    }
    Ok(line.as_bytes().to_vec())
}

/// The details of this process that INFO reports.
///
/// # Errors
/// If the system's random number generator fails.
pub(crate) fn info(
    port: u16,
    shards: u16,
    cluster: Arc<[ClusterNode]>,
) -> Result<NodeInfo, String> {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let executable = std::env::current_exe();
    Ok(NodeInfo {
        version: env!("CARGO_PKG_VERSION").into(),
        driver: "", // each shard names its own
        port,
        pid: std::process::id(),
        run_id: random_hex()?,
        started: since_1970.as_secs(),
        executable: executable.map_or_else(|_| String::new(), |path| path.display().to_string()),
        os: format!("Linux {} {}", host_info::kernel_release(), std::env::consts::ARCH),
        shards,
        cluster,
    })
}
