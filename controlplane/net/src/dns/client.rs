//! Sends one DNS query to the configured servers, in their order.
//!
//! hickory-resolver does the wire format, CNAME chains and the fallback to TCP. Its cache and search
//! list are off: the caller refreshes by TTL, and decides what a failure means for the search.

#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, RecordType};

use super::system::ResolvConf;

/// Why a name has no addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LookupError {
    #[error("there is no such name")]
    NoSuchName,
    #[error("the name has no address")]
    NoAddress,
    /// No server gave a definite response. Holds the failure of the last one.
    #[error("the DNS server {server} {failure}")]
    Server { server: SocketAddr, failure: String },
}

/// The records of a response.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) data: Vec<RData>,
    /// The shortest TTL, including those of CNAME records.
    pub(super) ttl: Duration,
}

/// Queries the servers of a `resolv.conf`.
pub(super) struct DnsClient {
    pub(super) conf: ResolvConf,
}

impl DnsClient {
    /// Returns at least one record of type `kind`. `name` is fully qualified.
    pub(super) async fn query(
        &self,
        name: &Name,
        kind: RecordType,
    ) -> Result<Records, LookupError> {
        let mut failed = LookupError::NoSuchName;
        for server in (0..self.conf.attempts).flat_map(|_| &self.conf.servers) {
            let failure = match self.query_server(*server, name, kind).await {
                Ok(records) if records.data.is_empty() => return Err(LookupError::NoAddress),
                Ok(records) => return Ok(records),
                Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                    return Err(match none.response_code {
                        ResponseCode::NXDomain => LookupError::NoSuchName,
                        _ => LookupError::NoAddress,
                    });
                }
                Err(NetError::Dns(DnsError::ResponseCode(code))) => match code {
                    ResponseCode::ServFail => "cannot look it up (SERVFAIL)".to_owned(),
                    ResponseCode::Refused => "refuses to look it up (REFUSED)".to_owned(),
                    code => format!("answers with the code {}", u16::from(code)),
                },
                Err(NetError::Timeout) => format!("does not answer within {:?}", self.conf.timeout),
                Err(error) => format!("cannot be asked: {error}"),
            };
            failed = LookupError::Server { server: *server, failure };
        }
        Err(failed)
    }

    async fn query_server(
        &self,
        server: SocketAddr,
        name: &Name,
        kind: RecordType,
    ) -> Result<Records, NetError> {
        let mut config = NameServerConfig::udp_and_tcp(server.ip());
        config.connections.iter_mut().for_each(|connection| connection.port = server.port());
        let config = ResolverConfig::from_name_servers(vec![config]);
        let mut builder =
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let options = builder.options_mut();
        options.timeout = self.conf.timeout;
        options.attempts = 0;
        options.cache_size = 0;
        options.edns0 = false;
        options.use_hosts_file = ResolveHosts::Never;
        let lookup = builder.build()?.lookup(name.clone(), kind).await?;
        let ttl = lookup.answers().iter().map(|record| record.ttl).min().unwrap_or_default();
        let wanted = lookup.answers().iter().filter(|record| record.record_type() == kind);
        let data = wanted.map(|record| record.data.clone()).collect();
        Ok(Records { data, ttl: Duration::from_secs(ttl.into()) })
    }
}
