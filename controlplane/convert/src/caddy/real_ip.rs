//! Converts the options of a Caddyfile that decide which address `client_ip` sees.

use super::{Address, Converter, matchers};
use crate::report::{Directive, Unsupported, unsupported};
use crate::trust::{AddressSource, Trust};

/// The options of the global `servers` block that this module converts.
pub(super) const OPTIONS: [&str; 3] =
    ["trusted_proxies", "trusted_proxies_strict", "client_ip_headers"];

impl Converter<'_> {
    /// The proxies that can name the client of a site. `None` if `client_ip` is the peer's address.
    pub(super) fn trust(&self, address: &Address<'_>) -> Result<Option<Trust>, Unsupported> {
        let listeners = self.bind(address.block).into_iter().map(|ip| match ip.is_unspecified() {
            true => format!(":{}", address.port),
            false => std::net::SocketAddr::new(ip, address.port).to_string(),
        });
        let listeners: Vec<_> = listeners.collect();
        let servers = || self.options.servers.iter();
        let own = servers().find(|it| listeners.iter().any(|listener| listener == it.first()));
        let Some(server) = own.or_else(|| servers().find(|it| it.args.is_empty())) else {
            return Ok(None);
        };
        let Some(proxies) = server.children("trusted_proxies").last() else { return Ok(None) };
        let trust = self.report.check(proxies, server_trust(server, proxies));
        let trust = trust.ok_or_else(|| Unsupported("trusted_proxies is not converted".into()))?;
        self.output.borrow_mut().declare(proxies, &trust);
        Ok(Some(trust))
    }

    /// Converts the `trusted_proxies` of a `reverse_proxy`, which no matcher depends on.
    pub(super) fn pass_forwarding_headers(&self, option: &Directive) -> Result<(), Unsupported> {
        let networks = matchers::networks(&option.args())?.into_iter().collect();
        self.output
            .borrow_mut()
            .declare(option, &Trust { networks, source: AddressSource::Unused });
        Ok(())
    }
}

fn server_trust(server: &Directive, proxies: &Directive) -> Result<Trust, Unsupported> {
    let ["static", networks @ ..] = &proxies.args()[..] else {
        return unsupported("only static networks can be trusted");
    };
    let headers: Vec<_> = server.children("client_ip_headers").flat_map(Directive::args).collect();
    let name = match headers[..] {
        [] => "x-forwarded-for".into(),
        [name] => name.to_ascii_lowercase(),
        _ => return unsupported("the client's address can come from only one header"),
    };
    let is_strict = server.children("trusted_proxies_strict").next().is_some();
    let entry = if is_strict { "last-untrusted" } else { "first" };
    let networks = matchers::networks(networks)?.into_iter().collect();
    Ok(Trust { networks, source: AddressSource::Header { name, entry, is_first_line: false } })
}
