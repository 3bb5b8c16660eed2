//! The flags with which a cluster forms automatically, as in a Kubernetes StatefulSet.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use controlplane::{Discovery, PeerPort};
use dataplane::shard::{RunState, ShardHandle};
use documents::resources::SourceText;

use crate::node::config::flag_file;
use crate::node::config::load;
use crate::node::options::{CONTROL, ServeOptions};
use crate::node::startup::node_settings;

/// Minimum length of the bootstrap secret. Anyone who reaches the peer port can test guesses
/// offline.
const MIN_SECRET_BYTES: usize = 16;

/// Flags of `corelane serve`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BootstrapOptions {
    /// The values of --peer of the cluster's nodes, in the same order on all of them. The node joins their
    /// cluster without a token. If all of them have empty state, the first one bootstraps it.
    #[arg(long, help_heading = CONTROL, value_name = "HOST:PORT,...", value_delimiter = ',', requires_all = ["peer", "cluster_secret_file"], conflicts_with_all = ["join", "join_file", "config", "proxy"])]
    initial_peers: Vec<PeerPort>,
    /// File with the secret that admits a node with --initial-peers: at least 16 random characters.
    #[arg(long, help_heading = CONTROL, value_name = "FILE", requires = "initial_peers")]
    pub(crate) cluster_secret_file: Option<PathBuf>,
    /// File with the documents that become the first revision of the cluster of --initial-peers. Redis
    /// clients wait until then.
    #[arg(long, help_heading = CONTROL, value_name = "FILE", requires = "initial_peers")]
    pub(crate) initial_config: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    #[error("--cluster-secret-file {}: the first line needs at least {MIN_SECRET_BYTES} characters", .0.display())]
    ShortSecret(PathBuf),
    #[error(
        "--peer {0}: with --initial-peers, this must be the address by which other nodes reach this one"
    )]
    UnreachablePeer(String),
    #[error("--initial-config {}: the file has no document", .0.display())]
    NoDocument(PathBuf),
    #[error("{0}")]
    File(String),
}

/// The checked values of [`BootstrapOptions`].
#[derive(Default)]
pub(crate) struct Bootstrap {
    pub(crate) discovery: Option<Discovery>,
    pub(crate) initial_config: Vec<SourceText>,
}

impl BootstrapOptions {
    /// The revision that the cluster must reach before this node serves keys, if it forms by itself.
    pub(crate) fn awaited_revision(&self) -> Option<u64> {
        (!self.initial_peers.is_empty()).then(|| self.initial_config.is_some().into())
    }
}

impl Bootstrap {
    /// Reads the files of the flags. Discovery ends when `shard` shuts down.
    pub(crate) fn read(
        options: &ServeOptions,
        shard: Arc<ShardHandle>,
    ) -> Result<Self, BootstrapError> {
        let BootstrapOptions { initial_peers, cluster_secret_file, initial_config } =
            &options.bootstrap;
        let (Some(file), Some(own)) = (cluster_secret_file, &options.peer) else {
            return Ok(Self::default());
        };
        if matches!(own, PeerPort::Ip(address) if address.ip().is_unspecified() || address.port() == 0)
        {
            return Err(BootstrapError::UnreachablePeer(own.to_string()));
        }
        let text = read_text("--cluster-secret-file", file)?;
        let secret = node_settings::first_line(&text).trim();
        if secret.len() < MIN_SECRET_BYTES {
            return Err(BootstrapError::ShortSecret(file.clone()));
        }
        let peers = initial_peers.iter().map(PeerPort::to_string).collect();
        let is_cancelled = Arc::new(move || shard.run_state() != RunState::Run);
        Ok(Self {
            discovery: Some(Discovery::new(
                own.to_string(),
                peers,
                secret.as_bytes(),
                is_cancelled,
            )),
            initial_config: initial_config
                .iter()
                .map(|file| read_documents(file))
                .collect::<Result<_, _>>()?,
        })
    }
}

fn read_text(flag: &str, file: &Path) -> Result<String, BootstrapError> {
    String::from_utf8(flag_file::read(flag, file).map_err(BootstrapError::File)?).map_err(|_| {
        BootstrapError::File(format!("{flag} {}: save the file as UTF-8", file.display()))
    })
}

fn read_documents(file: &Path) -> Result<SourceText, BootstrapError> {
    let (name, text) = (file.display().to_string(), read_text("--initial-config", file)?);
    let loaded = documents::load_text(&name, &text, 1)
        .map_err(|errors| BootstrapError::File(load::described(&errors)))?;
    if loaded.summary.documents == 0 {
        return Err(BootstrapError::NoDocument(file.into()));
    }
    Ok(SourceText { name, text })
}
