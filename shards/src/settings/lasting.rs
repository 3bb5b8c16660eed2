//! Settings that persist across restarts: from command-line flags, from a configuration document
//! (the Keyspace resource or a Redis configuration file), and from CONFIG REWRITE.
//!
//! A flag always wins. A value stored by CONFIG REWRITE overrides the document, until that
//! parameter is changed in the document.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use store::journal::{Bytes, put_string, take_string};
use store::persistence::Durability;

use super::{PARAMETERS, Rejection, Settings, parameter};

/// CONFIG parameter values in the text form of CONFIG GET, keyed by each parameter's canonical
/// name.
pub type Values = BTreeMap<&'static str, Vec<u8>>;

/// Parameters that are secret or describe one node, and that are therefore never shared or stored
/// with the keys.
pub(super) const NODE_PARAMETERS: [&str; 7] = [
    "appendonly",
    "availability-zone",
    "bind",
    "connection-shards",
    "key-shards",
    "protected-mode",
    "requirepass",
];

/// Aliases of CONFIG parameters, each with the parameter's canonical name.
const ALIASES: [(&str, &str); 8] = [
    ("commandlog-execution-slower-than", "slowlog-log-slower-than"),
    ("commandlog-slow-execution-max-len", "slowlog-max-len"),
    ("hash-max-ziplist-entries", "hash-max-listpack-entries"),
    ("hash-max-ziplist-value", "hash-max-listpack-value"),
    ("list-max-ziplist-size", "list-max-listpack-size"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("zset-max-ziplist-entries", "zset-max-listpack-entries"),
    ("zset-max-ziplist-value", "zset-max-listpack-value"),
];

/// Why a configuration document cannot contain a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// CONFIG has no parameter of this name.
    #[error("unknown parameter; `CONFIG GET *` lists all")]
    Unknown,
    /// The parameter is a password or is specific to one node, so it cannot be set in configuration
    /// that all nodes share.
    #[error("the parameter is not shared between nodes; use a flag of `corelane serve`")]
    NotShared,
    /// The parameter does not accept the value.
    #[error("{0}")]
    Invalid(Rejection),
}

/// A value that CONFIG REWRITE has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSetting {
    value: Vec<u8>,
    /// The parameter's value in the configuration document at the time of CONFIG REWRITE.
    replaces: Option<Vec<u8>>,
}

impl StoredSetting {
    /// Encodes the setting for storage; see docs/internals/storage-format.md.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        [&self.value].into_iter().chain(&self.replaces).for_each(|it| put_string(&mut body, it));
        body
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut body = Bytes(body);
        let value = take_string(&mut body)?.to_vec();
        Some(Self { value, replaces: take_string(&mut body).map(Vec::from) })
    }
}

/// The sources of a node's persistent settings: defaults, command-line flags, the configuration
/// document and CONFIG REWRITE.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sources {
    /// Defaults of this node that differ from [`Settings::default`], and the values with which the
    /// parameters of one node start.
    pub defaults: Values,
    /// Values from the command line.
    pub flags: Values,
    /// The path of `--requirepass-file`.
    pub password_file: Option<PathBuf>,
    /// The upper bound of `maxclients` that the process's open file limit imposes.
    pub client_limit: Option<u32>,
    /// Whether this process has taken over from a previous one in an upgrade.
    pub is_upgrade: bool,
    /// Parameters whose values were taken over from the previous process in an upgrade. Loading the
    /// stored settings skips them.
    pub carried: BTreeSet<&'static str>,
    /// Values from the configuration document: the Keyspace resource, or the configuration file of
    /// `corelane redis-server`.
    document: Values,
    stored: BTreeMap<&'static str, StoredSetting>,
}

impl Sources {
    /// The values from the Keyspace resource, or from the configuration file of
    /// `corelane redis-server`.
    pub fn document(&self) -> &Values {
        &self.document
    }

    /// The values that CONFIG REWRITE has stored.
    pub fn stored(&self) -> &BTreeMap<&'static str, StoredSetting> {
        &self.stored
    }

    /// The parameters whose value from CONFIG REWRITE has been superseded by a later change of the
    /// configuration document.
    pub(crate) fn outdated(&self) -> impl Iterator<Item = &'static str> {
        self.stored.keys().copied().filter(|name| self.current_stored(name).is_none())
    }

    fn current_stored(&self, name: &str) -> Option<&Vec<u8>> {
        let stored = self.stored.get(name)?;
        (stored.replaces.as_ref() == self.document.get(name)).then_some(&stored.value)
    }

    /// The value that the parameter `name` would have after a restart.
    pub(crate) fn lasting(&self, name: &str) -> Vec<u8> {
        self.value_or_default(name, self.flags.get(name).or(self.current_stored(name)))
    }

    /// The value of `name` according to the configuration document and the defaults alone.
    pub(super) fn documented(&self, name: &str) -> Vec<u8> {
        self.value_or_default(name, None)
    }

    /// Records that CONFIG REWRITE has written `values` to the configuration file.
    pub(crate) fn adopt(&mut self, values: &Values) {
        for (name, value) in values {
            let is_of_node = NODE_PARAMETERS.contains(name);
            let source = if is_of_node { &mut self.defaults } else { &mut self.document };
            source.insert(name, value.clone());
            self.stored.remove(name);
        }
    }

    fn value_or_default(&self, name: &str, value: Option<&Vec<u8>>) -> Vec<u8> {
        let value = value.or(self.document.get(name)).or(self.defaults.get(name)).cloned();
        let value = value.unwrap_or_else(|| get(&Settings::default(), name));
        let clients = self.client_limit.filter(|_| name == "maxclients");
        match clients.filter(|limit| store::number::unsigned(&value) > Some((*limit).into())) {
            Some(limit) => limit.to_string().into(),
            None => value,
        }
    }
}

pub(super) fn get(settings: &Settings, name: &str) -> Vec<u8> {
    parameter(name).map_or_else(Vec::new, |parameter| (parameter.get)(settings))
}

/// The canonical names of the parameters that CONFIG REWRITE stores.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    let settable = PARAMETERS.iter().filter(|it| it.set.is_some()).map(|it| it.name);
    settable.filter(|name| !NODE_PARAMETERS.contains(name) && main_name(name) == *name)
}

pub(super) fn main_name(name: &'static str) -> &'static str {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, main)| main)
}

/// Validates a setting of a document, and adds it to `values` under its main name.
///
/// # Errors
/// See [`SettingError`].
pub fn add_value(values: &mut Values, name: &str, value: &[u8]) -> Result<(), SettingError> {
    let parameter = parameter(name).ok_or(SettingError::Unknown)?;
    let name = main_name(parameter.name);
    let mut scratch = Settings { durability: Durability::Everysec, ..Settings::default() };
    match parameter.set {
        None if name == "databases" => {
            let count = store::number::unsigned(value).and_then(|count| u8::try_from(count).ok());
            let range = SettingError::Invalid("argument must be between 1 and 255 inclusive");
            scratch.databases = count.filter(|count| *count > 0).ok_or(range)?;
        }
        Some(set) if !NODE_PARAMETERS.contains(&name) => {
            // `client-output-buffer-limit` keeps the classes that a later value omits.
            let mut all = values.get(name).map(Vec::as_slice).into_iter().chain([value]);
            all.try_for_each(|value| set(&mut scratch, value)).map_err(SettingError::Invalid)?;
        }
        _ => return Err(SettingError::NotShared),
    }
    values.insert(name, (parameter.get)(&scratch));
    Ok(())
}

impl Settings {
    /// The number of databases that the flags and the configuration document ask for.
    pub fn configured_databases(&self) -> u8 {
        let count = store::number::unsigned(&self.sources.lasting("databases"));
        count.and_then(|count| count.try_into().ok()).unwrap_or(self.databases)
    }

    /// Sets all parameters from the flags and the configuration `document`, at the start of a node.
    pub fn apply_sources(&mut self, document: Values) {
        self.sources.document = document;
        self.databases = self.configured_databases();
        let Sources { defaults, flags, document, .. } = self.sources.clone();
        [defaults, document, flags].iter().flat_map(Values::keys).for_each(|it| self.restore(it));
    }

    /// Records the values with which the parameters of one node have started, and which they would
    /// therefore have after a restart.
    pub fn record_node_parameters(&mut self) {
        for name in NODE_PARAMETERS {
            self.sources.defaults.insert(name, get(self, name));
        }
    }

    /// The changed parameters that storing them with the keys would not keep: those of one node,
    /// and those that a flag sets.
    pub(crate) fn unstorable_changes(&self) -> impl Iterator<Item = &'static str> {
        let flags = self.sources.flags.keys().copied().filter(|name| *name != "databases");
        let all = NODE_PARAMETERS.into_iter().chain(flags);
        all.filter(|name| get(self, name) != self.sources.lasting(name))
    }

    /// Applies the values in which the configuration `document` differs from the previous one,
    /// except `databases` and the parameters that a flag sets.
    pub fn change_document(&mut self, document: Values) {
        let old = std::mem::replace(&mut self.sources.document, document);
        for name in names() {
            let has_changed = old.get(name) != self.sources.document.get(name);
            if has_changed && !self.sources.flags.contains_key(name) {
                self.restore(name);
            }
        }
    }

    /// Applies a CONFIG REWRITE value that was loaded from disk or replicated; `None` if it was
    /// removed.
    pub(crate) fn change_stored(&mut self, name: &'static str, stored: Option<StoredSetting>) {
        let before = self.sources.lasting(name);
        match stored {
            Some(stored) => self.sources.stored.insert(name, stored),
            None => self.sources.stored.remove(name),
        };
        if !self.sources.carried.contains(name) && self.sources.lasting(name) != before {
            self.restore(name);
        }
    }

    /// Drops this node's own value of CONFIG SET, unless an upgrade has just carried it over.
    pub(crate) fn drop_own_value(&mut self, name: &str) {
        if !self.sources.carried.contains(name) {
            self.restore(name);
        }
    }

    /// Records, for CONFIG REWRITE, the current value of each parameter that would have another
    /// value after a restart.
    pub(crate) fn store_current(&mut self) {
        for name in names() {
            let (value, sources) = (get(self, name), &mut self.sources);
            if value == sources.lasting(name) {
                continue;
            }
            if value == sources.documented(name) {
                sources.stored.remove(name);
            } else {
                let replaces = sources.document.get(name).cloned();
                sources.stored.insert(name, StoredSetting { value, replaces });
            }
        }
    }

    pub(super) fn restore(&mut self, name: &str) {
        let value = self.sources.lasting(name);
        if let Some(set) = parameter(name).and_then(|parameter| parameter.set) {
            // The value was validated. Only a node without a journal rejects `appendfsync` and `save`.
            let _ = set(self, &value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(timeout: &str) -> Values {
        Values::from([("timeout", timeout.into())])
    }

    fn restarted(old: &Settings, document: Values, flags: Values) -> Settings {
        let mut settings = Settings::default();
        settings.sources.flags = flags;
        settings.apply_sources(document);
        for (name, stored) in old.sources.stored() {
            settings.change_stored(name, StoredSetting::decode(&stored.encode()));
        }
        settings
    }

    #[test]
    fn flags_win_and_then_the_later_change() {
        let mut settings = Settings::default();
        settings.apply_sources(document("10"));
        (settings.timeout, settings.requirepass) = (20, b"secret".to_vec());
        settings.store_current();
        assert_eq!(Vec::from_iter(settings.sources.stored().keys()), [&"timeout"]);

        assert_eq!(restarted(&settings, document("10"), Values::new()).timeout, 20);
        assert_eq!(restarted(&settings, document("30"), Values::new()).timeout, 30);
        assert_eq!(restarted(&settings, document("10"), document("40")).timeout, 40);

        settings.change_document(Values::new());
        assert_eq!((settings.timeout, settings.sources.outdated().count()), (0, 1));
    }

    #[test]
    fn documents_have_only_shared_parameters() {
        let mut values = Values::new();
        add_value(&mut values, "LUA-TIME-LIMIT", b"7").unwrap();
        assert_eq!(values, Values::from([("busy-reply-threshold", b"7".to_vec())]));
        for name in ["requirepass", "bind", "port"] {
            assert_eq!(add_value(&mut values, name, b"1"), Err(SettingError::NotShared));
        }
        assert_eq!(add_value(&mut values, "nope", b"1"), Err(SettingError::Unknown));
        assert!(add_value(&mut values, "databases", b"256").is_err());
    }
}
