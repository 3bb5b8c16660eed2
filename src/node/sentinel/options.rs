//! The flags for the Sentinel port, the Redis port that is not forwarded to the primary
//! (`--resp-direct`), and the node's availability zone.

use std::net::SocketAddr;

use clap::{ArgGroup, Args};
use shards::settings::Settings;

use crate::node::options::{CACHE, CONTROL, TLS, address_as_in};

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("sentinel_port").args(["sentinel", "sentinel_tls"])))]
pub(crate) struct ReplicaOptions {
    /// Address for Redis clients that need the node's true role. On a replica it serves reads and rejects
    /// writes, while the Redis port leads to the primary. Default: none.
    #[arg(long, help_heading = CACHE, value_name = "ADDRESS", value_parser = address_as_in("127.0.0.1:6381"))]
    pub(crate) resp_direct: Option<SocketAddr>,
    /// Address of a Redis Sentinel for the replicated cache. It lists the nodes' --resp-direct ports, and
    /// needs the password of --requirepass-file. Default: none.
    #[arg(long, help_heading = CACHE, value_name = "ADDRESS", value_parser = address_as_in("127.0.0.1:26379"))]
    pub(crate) sentinel: Option<SocketAddr>,
    /// Name under which clients of --sentinel find the cache.
    #[arg(long, help_heading = CACHE, value_name = "NAME", default_value = "default", requires = "sentinel_port", value_parser = service_name)]
    pub(crate) sentinel_name: String,
    /// Like --resp-direct, and instead of it, but with TLS. Default: none.
    #[arg(long, help_heading = TLS, value_name = "ADDRESS", requires = "tls_cert", conflicts_with = "resp_direct", value_parser = address_as_in("127.0.0.1:6381"))]
    pub(crate) resp_direct_tls: Option<SocketAddr>,
    /// Like --sentinel, and instead of it, but with TLS. Default: none.
    #[arg(long, help_heading = TLS, value_name = "ADDRESS", requires = "tls_cert", value_parser = address_as_in("127.0.0.1:26379"))]
    pub(crate) sentinel_tls: Option<SocketAddr>,
    /// Availability zone of this node. Replicas and Raft voters are spread over the zones. Default: none.
    #[arg(long, alias = "availability-zone", help_heading = CONTROL, value_name = "NAME", value_parser = zone)]
    zone: Option<String>,
}

fn service_name(text: &str) -> Result<String, &'static str> {
    // Events separate their fields by spaces, and INFO by commas.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
    let is_valid = !text.is_empty() && text.bytes().all(is_allowed);
    is_valid.then(|| text.to_owned()).ok_or("expected letters, digits and .-_: as in mymaster")
}

fn zone(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.chars().any(char::is_control);
    is_valid.then(|| text.to_owned()).ok_or("expected a name without control characters")
}

impl ReplicaOptions {
    /// Applies the flags to the settings, which already have their password.
    ///
    /// # Errors
    /// If a port would be open to the network.
    pub(crate) fn configure(&self, settings: &mut Settings) -> Result<(), String> {
        if let Some(zone) = &self.zone {
            settings.availability_zone = zone.clone().into_bytes();
        }
        for (flag, address) in [
            ("--resp-direct", self.resp_direct),
            ("--resp-direct-tls", self.resp_direct_tls),
            ("--sentinel", self.sentinel),
            ("--sentinel-tls", self.sentinel_tls),
        ] {
            if let Some(address) = address.filter(|address| !address.ip().is_loopback())
                && settings.requirepass.is_empty()
            {
                return Err(format!(
                    "{flag} {address}: open to the network without a password; add \
                     --requirepass-file or listen on 127.0.0.1"
                ));
            }
        }
        Ok(())
    }
}
