//! The host's resolver configuration: `/etc/resolv.conf` and `/etc/hosts`.
//!
//! Both files are read for each lookup, because they change when a laptop moves or a container is
//! connected to a network.

#![forbid(unsafe_code)]

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_resolver::Hosts;
use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::system_conf::parse_resolv_conf;

const DNS_PORT: u16 = 53;

/// The parts of `resolv.conf` that decide where queries go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvConf {
    /// The addresses of the DNS servers.
    pub servers: Vec<SocketAddr>,
    search: Vec<Name>,
    /// A name with at least this many dots is tried as it is before the search list.
    ndots: usize,
    /// Timeout of one query to one server.
    pub(super) timeout: Duration,
    /// How many times the whole list of DNS servers is tried (`options attempts`).
    pub(super) attempts: usize,
}

impl ResolvConf {
    /// Reads `/etc/resolv.conf`. A missing file counts as empty.
    pub fn read() -> Self {
        Self::parse(&std::fs::read("/etc/resolv.conf").unwrap_or_default())
    }

    /// Parses the file, with the defaults and bounds of resolv.conf(5).
    pub(super) fn parse(text: &[u8]) -> Self {
        let with_local_server = || parse_resolv_conf([text, b"\nnameserver 127.0.0.1\n"].concat());
        let (config, options) =
            parse_resolv_conf(text).or_else(|_| with_local_server()).unwrap_or_else(|_| {
                (ResolverConfig::from_name_servers(Vec::new()), ResolverOpts::default())
            });
        Self {
            servers: config.name_servers().iter().map(|it| (it.ip, DNS_PORT).into()).collect(),
            search: config.search().to_vec(),
            ndots: options.ndots.min(15),
            timeout: options.timeout.clamp(Duration::from_secs(1), Duration::from_secs(30)),
            attempts: options.attempts.clamp(1, 5),
        }
    }

    /// The fully qualified names to query for `name`, in order.
    pub(super) fn candidates(&self, name: &Name) -> Vec<Name> {
        let mut absolute = name.clone();
        absolute.set_fqdn(true);
        if name.is_fqdn() {
            return vec![absolute];
        }
        let searched = self.search.iter().filter_map(|end| name.clone().append_domain(end).ok());
        let mut all: Vec<_> = searched.filter(|candidate| *candidate != absolute).collect();
        let dots = name.iter().count().saturating_sub(1);
        all.insert(if dots >= self.ndots { 0 } else { all.len() }, absolute);
        all
    }
}

/// The addresses that the hosts file has for a name.
pub(super) fn static_addresses(hosts: &Hosts, name: &Name) -> Vec<IpAddr> {
    let lookups = [RecordType::A, RecordType::AAAA]
        .into_iter()
        .filter_map(|kind| hosts.lookup_static_host(&Query::query(name.clone(), kind)));
    let addresses = |lookup: hickory_resolver::lookup::Lookup| -> Vec<IpAddr> {
        lookup.answers().iter().filter_map(|record| record.data.ip_addr()).collect()
    };
    lookups.flat_map(addresses).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn candidates(conf: &ResolvConf, text: &str) -> Vec<String> {
        conf.candidates(&name(text)).iter().map(Name::to_string).collect()
    }

    #[test]
    fn configuration_of_a_pod() {
        let conf = ResolvConf::parse(
            b"# by kubelet\nsearch shop.svc.cluster.local svc.cluster.local\n\
              nameserver 10.96.0.10\nnameserver fd00::a\nnameserver x\n\
              options ndots:5 timeout:2 rotate attempts:9\n",
        );
        let servers = ["10.96.0.10:53", "[fd00::a]:53"].map(|at| at.parse::<SocketAddr>().unwrap());
        assert_eq!(conf.servers, servers);
        assert_eq!((conf.ndots, conf.timeout, conf.attempts), (5, Duration::from_secs(2), 5));
        let queried = ["db.shop.svc.cluster.local.", "db.svc.cluster.local.", "db."];
        assert_eq!(candidates(&conf, "db"), queried);
        assert_eq!(candidates(&conf, "a.b."), ["a.b."]);
    }

    #[test]
    fn a_file_without_servers_keeps_its_search_list() {
        let conf = ResolvConf::parse(b"domain a.com");
        assert_eq!(conf.servers, ["127.0.0.1:53".parse::<SocketAddr>().unwrap()]);
        assert_eq!(candidates(&conf, "x.y"), ["x.y.", "x.y.a.com."]);
    }

    #[test]
    fn hosts_have_several_names_and_addresses() {
        let text = "::1 ip6-localhost # a remark\n10.0.0.7\tshop.internal Shop\n10.0.0.8 shop\n";
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(text.as_bytes()).unwrap();
        let expected = ["10.0.0.7", "10.0.0.8"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(static_addresses(&hosts, &name("shop")), expected);
        assert!(static_addresses(&hosts, &name("remark")).is_empty());
    }
}
