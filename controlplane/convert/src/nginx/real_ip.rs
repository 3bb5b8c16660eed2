//! Converts `allow` and `deny`, and the directives that decide which address they see.

use super::Converter;
use super::scope::Scope;
use crate::model::AccessList;
use crate::network;
use crate::report::{Directive, Unsupported, unsupported};
use crate::trust::{AddressSource, Trust};

impl Converter<'_> {
    /// The `allow` and `deny` directives of a scope. `None` if they cannot be converted.
    pub(super) fn access(&self, scope: &Scope<'_>) -> Option<AccessList> {
        let denying = |reason| Unsupported(format!("{reason}; all its requests are denied"));
        let mut list = AccessList::default();
        for directive in scope.inherited(&["allow", "deny"]) {
            let network = match directive.first() {
                "unix:" => continue,
                "all" => None,
                address => {
                    let both = network(address).and_then(|it| Ok((it, self.trust(scope)?)));
                    let (network, trust) = self.report.check(directive, both.map_err(denying))?;
                    list.trust = trust;
                    Some(network)
                }
            };
            list.entries.push((directive.name == "allow", network));
        }
        Some(list)
    }

    /// The proxies that can replace `$remote_addr` in `scope`. `None` if it is the peer's address.
    pub(super) fn trust(&self, scope: &Scope<'_>) -> Result<Option<Trust>, Unsupported> {
        let (of_server, own) =
            (self.declared_trust(&scope.of_server()), self.declared_trust(scope));
        let (of_server, own) = (of_server?, own?);
        if of_server.is_some() && of_server != own {
            return unsupported("both the server and the location replace the client's address");
        }
        let reads_proxy_header =
            own.as_ref().is_some_and(|it| it.source == AddressSource::ProxyProtocol);
        match (scope.has_proxy_protocol, reads_proxy_header) {
            (true, false) => unsupported("Corelane takes the address from the PROXY header"),
            (false, true) => Ok(None),
            _ => Ok(own),
        }
    }

    fn declared_trust(&self, scope: &Scope<'_>) -> Result<Option<Trust>, Unsupported> {
        let mut directives = scope.inherited(&["set_real_ip_from"]);
        directives.retain(|it| it.first() != "unix:");
        let Some(first) = directives.first() else { return Ok(None) };
        let networks =
            directives.iter().filter_map(|it| self.report.check(it, network(it.first())));
        let networks: Vec<_> = networks.collect();
        let is_complete = networks.len() == directives.len();
        let source = match scope.setting("real_ip_header").map_or("X-Real-IP", Directive::first) {
            "proxy_protocol" => AddressSource::ProxyProtocol,
            name => AddressSource::Header {
                name: name.to_ascii_lowercase(),
                entry: if scope.is_on("real_ip_recursive") { "last-untrusted" } else { "last" },
                is_first_line: !name.eq_ignore_ascii_case("x-forwarded-for"),
            },
        };
        let trust = Trust { networks: networks.into_iter().collect(), source };
        if !trust.networks.is_empty() {
            self.output.borrow_mut().declare(first, &trust);
        }
        if is_complete { Ok(Some(trust)) } else { unsupported("a trusted proxy has no address") }
    }
}
