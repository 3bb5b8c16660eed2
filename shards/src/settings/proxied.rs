//! Settings that clients have changed through a proxy port.
//!
//! That port hides a failover, so its clients cannot know that they would have to repeat CONFIG SET.
//! A primary therefore passes these values on to its successor. They are never stored.

use store::journal::{Bytes, put_string, take_string};

use super::lasting::{NODE_PARAMETERS, Values, get, main_name};
use super::{Settings, parameter};

/// Length of a value above which it is not passed on. No meaningful value is nearly as long.
const MAX_VALUE_BYTES: usize = 4 << 10;

impl Settings {
    /// Records that CONFIG SET has set the parameter `name`, and whether through a proxy port.
    pub(crate) fn record_origin(&mut self, name: &'static str, is_proxied: bool) {
        let name = main_name(name);
        if is_proxied && !NODE_PARAMETERS.contains(&name) {
            self.proxied.insert(name);
        } else {
            self.proxied.remove(name);
        }
    }

    /// The current values of the parameters that were set through a proxy port.
    pub fn proxied_values(&self) -> Values {
        let values = self.proxied.iter().map(|name| (*name, get(self, name)));
        values.filter(|(_, value)| value.len() <= MAX_VALUE_BYTES).collect()
    }

    /// Applies the [`Self::proxied_values`] of the previous primary, except those that this node
    /// rejects, such as `appendfsync` without a journal.
    pub fn adopt_proxied(&mut self, values: &Values) {
        // What this node has set in an earlier term as the primary is outdated.
        for name in std::mem::take(&mut self.proxied) {
            if !values.contains_key(name) {
                self.restore(name);
            }
        }
        for (name, value) in values.iter().filter(|(name, _)| !NODE_PARAMETERS.contains(name)) {
            let set = parameter(name).and_then(|parameter| parameter.set);
            if set.is_some_and(|set| set(self, value).is_ok()) {
                self.record_origin(name, true);
            }
        }
    }
}

/// Appends the names and values, for another node.
pub fn encode(values: &Values, out: &mut Vec<u8>) {
    out.extend((values.len() as u16).to_le_bytes());
    for (name, value) in values {
        put_string(out, name.as_bytes());
        put_string(out, value);
    }
}

/// Reads what [`encode`] has written, without the parameters that this release does not know.
pub fn decode(bytes: &mut Bytes<'_>) -> Option<Values> {
    let mut values = Values::new();
    for _ in 0..bytes.u16()? {
        let (name, value) = (take_string(bytes)?, take_string(bytes)?);
        let known = std::str::from_utf8(name).ok().and_then(parameter);
        values.extend(known.map(|parameter| (parameter.name, value.to_vec())));
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_parameters_that_a_proxy_port_has_set_last_reach_the_successor() {
        let mut old =
            Settings { maxmemory: 7, availability_zone: b"a".into(), ..Settings::default() };
        for name in ["maxmemory", "availability-zone", "requirepass", "lua-time-limit", "timeout"] {
            old.record_origin(name, true);
        }
        old.record_origin("timeout", false);
        let mut bytes = Vec::new();
        encode(&old.proxied_values(), &mut bytes);
        let mut new = Settings { timeout: 9, ..Settings::default() };
        new.record_origin("timeout", true);
        new.adopt_proxied(&decode(&mut Bytes(&bytes)).unwrap());
        assert_eq!((new.maxmemory, new.availability_zone.len(), new.timeout), (7, 0, 0));
        assert_eq!(Vec::from_iter(new.proxied), ["busy-reply-threshold", "maxmemory"]);
        assert_eq!(decode(&mut Bytes(&bytes[..bytes.len() - 1])), None);
    }
}
