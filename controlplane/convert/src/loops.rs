//! Finds backends whose address belongs to the converted node itself.
//!
//! A site may pass a request to another site of the same server, and a node can do that, too. It is
//! an error if the request returns unchanged to its own site, or if the node takes the address of
//! another program because all its ports listen on one address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::model::{Action, Conversion, Handler, HeaderChange};
use super::path_change::PathChange;
use super::report::{Directive, Report};
use super::steps::Step;
use super::text::Part;

/// The site from which a request is proxied.
#[derive(Clone, Debug)]
pub(super) struct ProxyingSite {
    pub(super) port: u16,
    /// `None` for the port's default site.
    pub(super) host: Option<String>,
    /// Whether a directive before the handler has changed the path.
    pub(super) is_rewritten: bool,
}

/// A directive that proxies to one IP address.
#[derive(Debug)]
pub(super) struct Hop {
    directive: Directive,
    site: ProxyingSite,
    address: SocketAddr,
    keeps_path: bool,
    /// The host name that the backend gets, unless it is the client's.
    host: Option<String>,
}

/// The address in a backend's URL. `None` for a socket, and for a name other than `localhost`.
fn address_of(url: &str) -> Option<SocketAddr> {
    let (scheme, authority) = url.split_once("://")?;
    let default_port = if scheme == "https" { 443 } else { 80 };
    let (host, port) = match authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, default_port),
    };

    let ip: IpAddr = match host {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => host.trim_matches(['[', ']']).parse().ok()?,
    };
    Some(SocketAddr::new(ip, port))
}

/// The fixed host name that an action sends in `Host`, if it has one.
fn fixed_host(action: &Action) -> Option<String> {
    let value = action.request_headers.changes.iter().rev().find_map(|change| match change {
        HeaderChange::Set(name, value) if name.eq_ignore_ascii_case("host") => Some(value),
        _ => None,
    })?;

    let [Part::Text(authority)] = &value.0[..] else { return None };
    authority.split(':').next().map(str::to_ascii_lowercase)
}

impl Conversion {
    /// Records the backends of an action for [`Self::report_loops`].
    pub(super) fn add_hops(&mut self, at: &Directive, site: &ProxyingSite, action: &Action) {
        let Handler::Proxy(backend) = &action.handler else { return };
        let is_neutral = |step: &Step| matches!(step, Step::Rewrite(PathChange::Unchanged));

        for address in backend.servers.iter().filter_map(|(url, _)| address_of(url)) {
            self.hops.push(Hop {
                directive: at.clone(),
                site: site.clone(),
                address,
                keeps_path: !site.is_rewritten && action.steps.iter().all(is_neutral),
                host: fixed_host(action),
            });
        }
    }

    /// Reports the backends whose requests would return to the node by mistake.
    pub(super) fn report_loops(&self, report: &Report) {
        for hop in self.hops.iter().filter(|hop| self.node_listens_on(hop.address)) {
            let address = hop.address;
            if !self.original_listens_on(address) {
                let reason = format!(
                    "all ports listen on one address, so the node itself would get the requests for \
                     {address}; move that backend to another port"
                );
                report.error(&hop.directive, reason);
            } else if self.returns_to_its_site(hop) {
                let reason = format!("the site listens on {address}, and would proxy to itself");
                report.error(&hop.directive, reason);
            }
        }
    }

    fn node_listens_on(&self, address: SocketAddr) -> bool {
        let bind = self.bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let ip = address.ip();
        let has_port = || self.listens.iter().any(|own| own.port() == address.port());
        let is_local = || {
            ip.is_loopback() || ip.is_unspecified() || self.listens.iter().any(|own| own.ip() == ip)
        };
        let is_covered = || bind.is_unspecified() && (bind.is_ipv6() || ip.is_ipv4()) && is_local();

        has_port() && (ip == bind || is_covered())
    }

    fn original_listens_on(&self, address: SocketAddr) -> bool {
        let mut on_port = self.listens.iter().filter(|own| own.port() == address.port());
        on_port.any(|own| own.ip() == address.ip() || own.ip().is_unspecified())
    }

    fn returns_to_its_site(&self, hop: &Hop) -> bool {
        if !hop.keeps_path || hop.address.port() != hop.site.port {
            return false;
        }
        let Some(host) = &hop.host else { return true };

        let sites = self.sites.iter().filter(|site| site.port == hop.site.port);
        let is_match = |name: &&str| match name.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix),
            None => *name == host.as_str(),
        };
        let names = sites.filter_map(|site| site.host.as_deref()).filter(is_match);

        names.max_by_key(|name| (!name.starts_with('*'), name.len())) == hop.site.host.as_deref()
    }
}
