//! Narrows down the listeners that a route may attach to, so that no route visits all of them.

use std::collections::HashMap;

use crate::resources::Spanned;
use crate::resources::model::Id;

/// The positions of listeners, by Gateway.
#[derive(Default)]
pub(super) struct ListenerIndex(HashMap<Id, GatewayListeners>);

#[derive(Default)]
struct GatewayListeners {
    all: Vec<usize>,
    by_name: HashMap<String, Vec<usize>>,
    /// Listeners without a hostname have the empty one.
    by_hostname: HashMap<String, Vec<usize>>,
    /// The listeners below each domain, such as `.b.test` and `.test` for `a.b.test`.
    by_domain: HashMap<String, Vec<usize>>,
}

impl ListenerIndex {
    pub(super) fn add(
        &mut self,
        position: usize,
        gateway: &Id,
        name: &str,
        hostname: Option<&str>,
    ) {
        let listeners = self.0.entry(gateway.clone()).or_default();

        listeners.all.push(position);
        listeners.by_name.entry(name.into()).or_default().push(position);

        let hostname = hostname.unwrap_or("");
        listeners.by_hostname.entry(hostname.into()).or_default().push(position);
        for (dot, _) in hostname.match_indices('.') {
            listeners.by_domain.entry(hostname[dot..].into()).or_default().push(position);
        }
    }

    /// The listeners of `gateway`, in ascending order, without most of those that do not have the
    /// name `section` or none of `hostnames`.
    pub(super) fn candidates(
        &self,
        gateway: &Id,
        section: Option<&str>,
        hostnames: &[Spanned<String>],
    ) -> Vec<usize> {
        let Some(listeners) = self.0.get(gateway) else { return Vec::new() };
        if let Some(section) = section {
            return listeners.by_name.get(section).cloned().unwrap_or_default();
        }
        if hostnames.is_empty() || hostnames.iter().any(|name| name.value == "*") {
            return listeners.all.clone();
        }

        let with_hostname =
            |hostname: &str| listeners.by_hostname.get(hostname).map_or(&[][..], Vec::as_slice);
        let mut positions = with_hostname("").to_vec();
        for Spanned { value: name, .. } in hostnames {
            positions.extend(with_hostname(name));
            let below = name.strip_prefix('*').and_then(|domain| listeners.by_domain.get(domain));
            positions.extend(below.into_iter().flatten());
            for (dot, _) in name.match_indices('.') {
                positions.extend(with_hostname(&format!("*{}", &name[dot..])));
            }
        }

        positions.sort_unstable();
        positions.dedup();
        positions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::SourceLocation;

    #[test]
    fn candidates_are_found_by_section_or_hostname() {
        let gateway = Id { namespace: "default".into(), name: "edge".into() };
        let hostnames = [None, Some("a.b.test"), Some("*.b.test"), Some("*.test"), Some("c.test")];
        let mut index = ListenerIndex::default();
        for (position, hostname) in hostnames.into_iter().enumerate() {
            index.add(position, &gateway, &format!("l{position}"), hostname);
        }

        let candidates = |section: Option<&str>, hostname: &str| {
            let name = Spanned { value: hostname.to_owned(), location: SourceLocation::file("f") };
            index.candidates(&gateway, section, &[name])
        };
        assert_eq!(candidates(None, "a.b.test"), [0, 1, 2, 3]);
        assert_eq!(candidates(None, "b.test"), [0, 3]);
        assert_eq!(candidates(None, "*.test"), [0, 1, 2, 3, 4]);
        assert_eq!(candidates(None, "*.b.test"), [0, 1, 2, 3]);
        assert_eq!(candidates(Some("l4"), "c.test"), [4]);
    }
}
