//! Resolves one backend's DNS name to addresses: hosts file, search list, SRV targets, address
//! families.

#![forbid(unsafe_code)]

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use documents::srv_name::is_service;
use futures_util::future::join_all;
use hickory_resolver::Hosts;
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData, RecordType};

use super::client::{DnsClient, LookupError, Records};
use super::system::{ResolvConf, static_addresses};

/// TTL of addresses that do not come from DNS.
const STATIC_TTL: Duration = Duration::from_secs(30);
/// Maximum number of addresses that are used for one name, and of SRV records that are resolved.
const MAX_ADDRESSES: usize = 1_000;
/// Maximum number of SRV targets that are resolved at once. Each takes two sockets.
const CONCURRENT_TARGETS: usize = 16;

/// An address of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedAddress {
    /// The IP address.
    pub ip: IpAddr,
    /// The port from the SRV record, if any.
    pub port: Option<u16>,
    /// The address's share of the requests, relative to the other addresses of the name. At least 1.
    pub weight: u32,
}

/// The addresses of a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The preferred addresses, which normally get all requests.
    pub first: Vec<NamedAddress>,
    /// Fallback addresses, used only while no preferred address works: IPv6 addresses if there are
    /// IPv4 ones too, and SRV records of a lower priority.
    pub reserve: Vec<NamedAddress>,
}

/// The repeated lookup of one name. Keeps earlier results in order to tolerate partial DNS
/// failures.
#[derive(Debug, Default)]
pub(super) struct Lookup {
    /// Servers to query instead of those in `resolv.conf`.
    servers: Vec<SocketAddr>,
    /// The fully qualified name, among the candidates from the `resolv.conf` search list, that
    /// resolved last time.
    resolved_as: Option<Name>,
    /// The last addresses of each SRV target.
    targets: HashMap<Name, Vec<IpAddr>>,
}

impl Lookup {
    pub(super) fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers, ..Self::default() }
    }

    /// Returns the current addresses of `name`, and their TTL.
    pub(super) async fn resolve(&mut self, name: &str) -> Result<(Answer, Duration), LookupError> {
        self.resolve_with(ResolvConf::read(), name).await
    }

    async fn resolve_with(
        &mut self,
        mut conf: ResolvConf,
        text: &str,
    ) -> Result<(Answer, Duration), LookupError> {
        if !self.servers.is_empty() {
            conf.servers.clone_from(&self.servers);
        }
        let (client, hosts) = (DnsClient { conf }, Hosts::from_system().unwrap_or_default());
        let name = Name::from_ascii(text).map_err(|_| LookupError::NoSuchName)?;
        let (answer, ttl) = if is_service(text) {
            let records = self.search(&client, &name, true).await?;
            self.resolve_targets(&client, &hosts, records).await?
        } else {
            let records = match local_records(&hosts, &name) {
                Some(records) => records,
                None => self.search(&client, &name, false).await?,
            };
            (by_family(&routable(&records), None, 1), records.ttl)
        };
        Ok((answer.sorted(), ttl))
    }

    /// Tries the `resolv.conf` search list as glibc does, with one exception: a server failure for
    /// the name that resolved last time ends the search. Otherwise a DNS outage could send requests
    /// to a different host further down the list.
    async fn search(
        &mut self,
        client: &DnsClient,
        name: &Name,
        is_service: bool,
    ) -> Result<Records, LookupError> {
        let mut failed = LookupError::NoSuchName;
        for candidate in client.conf.candidates(name) {
            let records = match is_service {
                true => client.query(&candidate, RecordType::SRV).await,
                false => address_records(client, &candidate).await,
            };
            match records {
                Ok(records) => {
                    self.resolved_as = Some(candidate);
                    return Ok(records);
                }
                Err(error @ LookupError::Server { .. })
                    if self.resolved_as.as_ref() == Some(&candidate) =>
                {
                    return Err(error);
                }
                Err(LookupError::NoSuchName) => {}
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Resolves the targets of SRV records. A target whose lookup fails keeps its last addresses.
    async fn resolve_targets(
        &mut self,
        client: &DnsClient,
        hosts: &Hosts,
        Records { data, mut ttl }: Records,
    ) -> Result<(Answer, Duration), LookupError> {
        let service = |record| match record {
            // A target of `.` says that the service is not available.
            RData::SRV(srv) if !srv.target.is_root() && srv.port > 0 => Some(srv),
            _ => None,
        };
        let mut services: Vec<SRV> = data.into_iter().filter_map(service).collect();
        services.sort_by_key(|srv| (srv.priority, srv.target.clone(), srv.port));
        services.truncate(MAX_ADDRESSES);
        let names: BTreeSet<Name> = services.iter().map(|srv| srv.target.clone()).collect();
        self.targets.retain(|name, _| names.contains(name));
        let mut failed = LookupError::NoAddress;
        for batch in Vec::from_iter(names).chunks(CONCURRENT_TARGETS) {
            let lookups = batch.iter().map(|name| target_records(client, hosts, name));
            for (name, records) in batch.iter().zip(join_all(lookups).await) {
                match records {
                    Ok(records) => {
                        ttl = ttl.min(records.ttl);
                        self.targets.insert(name.clone(), routable(&records));
                    }
                    Err(error) => failed = error,
                }
            }
        }
        services.retain(|srv| self.targets.contains_key(&srv.target));
        let best = services.first().ok_or(failed)?.priority;
        let mut answer = Answer::default();
        for srv in services {
            // Scaled so that weight 0 gets "a very small chance" (RFC 2782).
            let weight = (u32::from(srv.weight) << 10).max(1);
            let Answer { first, reserve } =
                by_family(&self.targets[&srv.target], Some(srv.port), weight);
            if srv.priority == best { &mut answer.first } else { &mut answer.reserve }
                .extend(first);
            answer.reserve.extend(reserve);
        }
        Ok((answer, ttl))
    }
}

impl Answer {
    /// Sorts the addresses, so that the result does not depend on the order of the DNS records.
    fn sorted(mut self) -> Self {
        let endpoint = |address: &NamedAddress| (address.ip, address.port);
        for list in [&mut self.first, &mut self.reserve] {
            list.sort_unstable();
            list.dedup_by_key(|address| endpoint(address));
            list.truncate(MAX_ADDRESSES);
        }
        let first: BTreeSet<_> = self.first.iter().map(endpoint).collect();
        self.reserve.retain(|address| !first.contains(&endpoint(address)));
        self
    }
}

/// Splits addresses into primary and fallback: IPv6 addresses are only fallbacks if there are IPv4
/// addresses. `weight` is divided among the primary addresses.
fn by_family(addresses: &[IpAddr], port: Option<u16>, weight: u32) -> Answer {
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = addresses.iter().partition(|ip| ip.is_ipv4());
    let (first, reserve) = if v4.is_empty() { (v6, v4) } else { (v4, v6) };
    let weight = (weight / first.len().max(1) as u32).max(1);
    let named = |ips: Vec<IpAddr>| ips.into_iter().map(|ip| NamedAddress { ip, port, weight });
    Answer { first: named(first).collect(), reserve: named(reserve).collect() }
}

/// The addresses of `localhost` (RFC 6761 section 6.3), and those in the hosts file.
fn local_records(hosts: &Hosts, name: &Name) -> Option<Records> {
    let addresses = match name.is_localhost() {
        true => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        false => static_addresses(hosts, name),
    };
    let data: Vec<RData> = addresses.into_iter().map(RData::from).collect();
    (!data.is_empty()).then_some(Records { data, ttl: STATIC_TTL })
}

async fn target_records(
    client: &DnsClient,
    hosts: &Hosts,
    name: &Name,
) -> Result<Records, LookupError> {
    match local_records(hosts, name) {
        Some(records) => Ok(records),
        None => address_records(client, name).await,
    }
}

/// The A and AAAA records of a fully qualified name.
async fn address_records(client: &DnsClient, name: &Name) -> Result<Records, LookupError> {
    match tokio::join!(client.query(name, RecordType::A), client.query(name, RecordType::AAAA)) {
        (Ok(v4), Ok(v6)) => {
            Ok(Records { ttl: v4.ttl.min(v6.ttl), data: [v4.data, v6.data].concat() })
        }
        // The IPv6 addresses alone would move all requests.
        (Err(error @ LookupError::Server { .. }), _) => Err(error),
        (Ok(records), Err(_)) | (Err(_), Ok(records)) => Ok(records),
        (Err(_), Err(error @ LookupError::Server { .. })) | (Err(error), Err(_)) => Err(error),
    }
}

/// Drops addresses without a route, unless none has one (RFC 6724 section 5, rule 1).
fn routable(records: &Records) -> Vec<IpAddr> {
    let all = records.data.iter().filter_map(RData::ip_addr);
    let (routable, others): (Vec<_>, Vec<_>) = all.partition(|ip| has_route(*ip));
    if routable.is_empty() { others } else { routable }
}

/// Whether this host has a route to an address. No packet is sent.
fn has_route(ip: IpAddr) -> bool {
    let any: SocketAddr = match ip {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    UdpSocket::bind(any).and_then(|socket| socket.connect((ip, 9))).is_ok()
}

#[cfg(test)]
mod tests;
