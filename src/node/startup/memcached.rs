//! The flags of the memcached port.

use std::net::SocketAddr;

use clap::Args;
use shards::settings::{MemcachedSettings, Settings};

use crate::node::options::{CACHE, address_as_in, bytes};

#[derive(Clone, Debug, Args)]
pub(crate) struct MemcachedOptions {
    /// Address for memcached clients, who share the strings of database 0 with Redis clients. If Redis
    /// clients need a password, these need it too. Default: none.
    #[arg(long = "memcached", id = "memcached", help_heading = CACHE, value_name = "ADDRESS", value_parser = address_as_in("127.0.0.1:11211"))]
    pub(crate) address: Option<SocketAddr>,
    /// Serve memcached clients without a password, on any address. Anyone who can connect can then read
    /// and change the strings of database 0.
    #[arg(long, help_heading = CACHE, requires = "memcached")]
    memcached_no_auth: bool,
    /// Allow flush_all, which also removes the keys of Redis clients from database 0.
    #[arg(long, help_heading = CACHE, requires = "memcached")]
    memcached_flush_all: bool,
    /// Maximum size of a value of memcached clients, from 1kb to 128mb.
    #[arg(long, help_heading = CACHE, value_name = "BYTES", default_value = "1mb", requires = "memcached", value_parser = item_bytes)]
    memcached_max_item_size: u32,
}

fn item_bytes(text: &str) -> Result<u32, String> {
    let size = Some(bytes(text)?).filter(|size| (1 << 10..=128 << 20).contains(size));
    size.map(|size| size as u32).ok_or_else(|| "expected between 1kb and 128mb".into())
}

impl MemcachedOptions {
    /// Applies the flags to the settings, which already have their password.
    ///
    /// # Errors
    /// If the port would be open to the network.
    pub(crate) fn configure(&self, settings: &mut Settings) -> Result<(), String> {
        settings.memcached = MemcachedSettings {
            max_item_bytes: self.memcached_max_item_size,
            allows_flush_all: self.memcached_flush_all,
            skips_auth: self.memcached_no_auth,
        };
        match self.address.filter(|address| !address.ip().is_loopback() && !self.memcached_no_auth)
        {
            Some(address) if shards::acl::Users::new(settings).default_user().has_no_password() => {
                let remedy = match settings.redis_server {
                    Some(_) => "requirepass or `memcached-no-auth yes`",
                    None => "--requirepass-file or --memcached-no-auth",
                };
                Err(format!(
                    "--memcached {address}: open to the network without a password; add {remedy}, or \
                     listen on 127.0.0.1"
                ))
            }
            _ => Ok(()),
        }
    }
}
