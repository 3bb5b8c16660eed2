//! Carries the values of CONFIG SET over to the new process of an upgrade, so that, for example, a
//! password set at runtime is not lost.

use std::collections::BTreeMap;

use shards::settings::{PARAMETERS, Settings, parameter};
use store::Packing;

/// Values of CONFIG parameters by name.
pub(super) type Values = BTreeMap<String, Vec<u8>>;

/// The CONFIG parameter whose CONFIG SET value an upgrade does not carry over, because the new
/// process inherits only the sockets that flags specify.
const NOT_CARRIED: &str = "bind";

/// The values in `new` that differ from those in `old`.
pub(super) fn changes(old: &Settings, new: &Settings) -> Values {
    let settable = PARAMETERS.iter().filter(|it| it.set.is_some() && it.name != NOT_CARRIED);
    // The new process would otherwise give a parameter its stored value again.
    let is_stored = |name| [old, new].iter().any(|it| it.sources.stored().contains_key(name));
    let changed = settable.filter(|it| (it.get)(old) != (it.get)(new) || is_stored(it.name));
    changed.map(|it| (it.name.to_owned(), (it.get)(new))).collect()
}

/// Applies the old process's CONFIG SET `changes` to the new process's `settings`. `replaced` has
/// the configured values that each change overrode. If a configured value has been edited since, it
/// wins over the change.
pub(super) fn apply(changes: &Values, replaced: &Values, settings: &mut Settings) {
    let configured = settings.clone();
    for (name, value) in changes {
        let parameter = parameter(name);
        if parameter.zip(replaced.get(name)).is_some_and(|(it, old)| (it.get)(&configured) != *old)
        {
            continue;
        }
        settings.sources.carried.extend(parameter.map(|parameter| parameter.name));
        let set = parameter.and_then(|parameter| parameter.set);
        if let Err(reason) = set.map_or(Err("unknown parameter"), |set| set(settings, value)) {
            tracing::warn!("the value of CONFIG SET {name} is dropped: {reason}");
        }
    }
}

/// The parameters in which `packing` differs from the default.
pub(super) fn encode_packing(packing: Packing) -> Values {
    changes(&Settings::default(), &Settings { packing, ..Settings::default() })
}

/// The inverse of [`encode_packing`].
pub(super) fn decode_packing(values: &Values) -> Packing {
    let mut settings = Settings::default();
    apply(values, &Values::new(), &mut settings);
    settings.packing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_set_survives_unless_the_file_has_changed_since() {
        let with = |maxmemory| Settings { maxmemory, ..Settings::default() };
        let (configured, current) = (with(100), with(50));
        for (file, expected) in [(100, 50), (200, 200)] {
            let mut settings = with(file);
            apply(&changes(&configured, &current), &changes(&current, &configured), &mut settings);
            assert_eq!(settings.maxmemory, expected);
        }
    }
}
