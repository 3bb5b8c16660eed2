//! Chooses the node's trust in proxies. nginx and Caddy can configure that for each site or
//! location, whereas a node has one setting.

use std::collections::BTreeSet;

use super::headers::ADDRESS_HEADERS;
use super::model::{Action, Conversion, Handler, HeaderChange};
use super::report::{Directive, Report};
use super::text::{Part, Variable};

/// The proxies that a part of the configuration trusts, and how they name the client.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Trust {
    pub(super) networks: BTreeSet<String>,
    pub(super) source: AddressSource,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum AddressSource {
    /// A header with its name in lower case, and the value of `--client-address-entry`.
    Header {
        name: String,
        entry: &'static str,
        /// Whether further lines of the header are ignored.
        is_first_line: bool,
    },
    ProxyProtocol,
    /// The proxies' forwarding headers only pass to the backend.
    Unused,
}

impl Conversion {
    /// Records that `directive` declares `trust`.
    pub(super) fn declare(&mut self, directive: &Directive, trust: &Trust) {
        if !self.trusts.iter().any(|(at, known)| at.line == directive.line && known == trust) {
            self.trusts.push((directive.clone(), trust.clone()));
        }
    }

    fn actions(&mut self) -> impl Iterator<Item = &mut Action> {
        self.sites.iter_mut().flat_map(|site| {
            let named = site.named.iter_mut().map(|(_, action)| action);
            site.rules.iter_mut().map(|rule| &mut rule.action).chain(named)
        })
    }

    /// Adds the flags for trusted proxies. The first access list that depends on them decides, and
    /// lists that need other flags deny all requests.
    pub(super) fn settle_trust(&mut self, report: &Report) {
        let required = self.actions().flat_map(|it| &it.access).find_map(|list| list.trust.clone());
        let declared = std::mem::take(&mut self.trusts);
        let preferred = declared.iter().min_by_key(|(_, it)| it.source == AddressSource::Unused);
        let Some(mut node) = required.clone().or(preferred.map(|(_, it)| it.clone())) else {
            // Without trusted proxies, the node sets these headers to the same value by default.
            let is_default = |change: &HeaderChange| {
                matches!(change, HeaderChange::Set(name, value)
                    if ADDRESS_HEADERS.iter().any(|it| name.eq_ignore_ascii_case(it))
                        && value.0 == [Part::Variable(Variable::ClientAddress)])
            };
            return self
                .actions()
                .for_each(|it| it.request_headers.changes.retain(|it| !is_default(it)));
        };
        for (directive, trust) in &declared {
            let is_unused = trust.source == AddressSource::Unused;
            if *trust == node || is_unused && trust.networks.is_subset(&node.networks) {
                continue;
            }
            if required.is_none() && (is_unused || trust.source == node.source) {
                report.note(directive, "--trusted-proxy holds for all sites");
                node.networks.extend(trust.networks.iter().cloned());
            } else {
                report.error(
                    directive,
                    "a node trusts proxies in one way, and another part of the file differs; \
                     address lists that depend on this directive deny all requests",
                );
            }
        }
        for action in self.actions() {
            if action.access.iter().filter_map(|list| list.trust.as_ref()).any(|it| *it != node) {
                *action = Action { handler: Handler::status(403), ..Action::default() };
            }
        }
        self.flags.extend(node.networks.into_iter().map(|it| ("--trusted-proxy", it)));
        if let AddressSource::Header { name, entry, is_first_line } = node.source {
            self.flags.insert(("--client-address-header", name));
            self.flags.insert(("--client-address-entry", entry.into()));
            self.flags
                .extend(is_first_line.then(|| ("--client-address-first-line", String::new())));
        }
    }
}
