//! The hosts that a log or HAR file names, and the filter of `--replay-host`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

/// Maximum number of hosts that a note names.
const MAX_NAMED_HOSTS: usize = 50;

/// Selects the requests of a replay by their recorded host, and counts the requests for each host.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(transparent)]
pub(crate) struct Hosts {
    /// The values of `--replay-host`. If there are none, all hosts are selected.
    #[serde(skip)]
    patterns: Vec<String>,
    requests: BTreeMap<String, u64>,
}

impl Hosts {
    pub(super) fn new(patterns: &[String]) -> Self {
        let host =
            |pattern: &String| normalize(authority(pattern.trim()).unwrap_or(pattern.trim()));
        Self { patterns: patterns.iter().map(host).collect(), requests: BTreeMap::new() }
    }

    /// Counts a request for `host`, and returns whether it is selected.
    pub(super) fn admit(&mut self, host: Option<&str>) -> bool {
        let Some(host) = host.map(normalize) else { return self.patterns.is_empty() };
        let is_selected = self.selects(&host);
        *self.requests.entry(host).or_default() += 1;
        is_selected
    }

    fn selects(&self, host: &str) -> bool {
        let name = host.rsplit_once(':').filter(|_| !host.ends_with(']')).map_or(host, |it| it.0);
        let matches = |pattern: &String| match pattern.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix) || name.ends_with(suffix),
            None => pattern == host || pattern == name,
        };
        self.patterns.is_empty() || self.patterns.iter().any(matches)
    }

    /// Names the hosts that the filter has left out, or without a filter all of several hosts.
    pub(crate) fn note(&self) -> Option<String> {
        let is_filtered = !self.patterns.is_empty();
        let mut hosts: Vec<_> = self.requests.iter().collect();
        hosts.retain(|(host, _)| !is_filtered || !self.selects(host));
        hosts.sort_by_key(|(_, count)| Reverse(**count));
        let named = hosts.iter().take(MAX_NAMED_HOSTS).map(|(host, n)| format!("{host} ({n})"));
        let more = hosts.len().saturating_sub(MAX_NAMED_HOSTS);
        let more = (more > 0).then(|| format!("and {more} more"));
        let list = named.chain(more).collect::<Vec<_>>().join(", ");
        match (is_filtered, hosts.len()) {
            (true, 0) if self.requests.is_empty() => Some("the file names no hosts".into()),
            (true, 0) | (false, 0 | 1) => None,
            (true, _) => Some(format!("--replay-host leaves out {list}")),
            (false, count) => Some(format!(
                "the requests for all {count} hosts go to the measured server, unless --replay-host \
                 selects some: {list}"
            )),
        }
    }
}

/// The host and port of an absolute URL.
pub(super) fn authority(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://").filter(|_| !url.starts_with('/'))?;
    rest.split(['/', '?', '#']).next()?.rsplit('@').next()
}

/// Gives one spelling to a host: in lower case, and without a default port.
fn normalize(host: &str) -> String {
    let host = host.strip_suffix(":80").or(host.strip_suffix(":443")).unwrap_or(host);
    host.to_ascii_lowercase().replace(char::is_control, "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_matches_whole_names_and_names_the_others() {
        let mut hosts = Hosts::new(&["https://Shop.example/".into(), "*.cdn.example".into()]);
        for host in ["shop.example", "SHOP.example:443", "shop.example:8080", "a.cdn.example"] {
            assert!(hosts.admit(Some(host)), "{host}");
        }
        for host in
            [Some("myshop.example"), Some("shop.example.org"), Some("shop.example.org"), None]
        {
            assert!(!hosts.admit(host), "{host:?}");
        }
        let note = "--replay-host leaves out shop.example.org (2), myshop.example (1)";
        assert_eq!(hosts.note().unwrap(), note);
    }

    #[test]
    fn without_a_filter_only_several_hosts_get_a_note() {
        let mut hosts = Hosts::new(&[]);
        assert!(hosts.admit(None) && hosts.admit(Some("a")) && hosts.admit(Some("a:80")));
        assert_eq!(hosts.note(), None);
        assert!(hosts.admit(Some("b")));
        assert!(hosts.note().unwrap().ends_with(": a (2), b (1)"));
    }
}
