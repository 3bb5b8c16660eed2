//! Carries the values of CONFIG SET over to the new process, so that an upgrade drops no password.

use std::collections::BTreeMap;

use shards::settings::{PARAMETERS, Settings, parameter};

/// Values of CONFIG parameters by name.
pub(super) type Changes = BTreeMap<String, Vec<u8>>;

/// The new process gets only the sockets that flags name.
const NOT_CARRIED: &str = "bind";

/// The parameters whose value is no longer the one from flags and files.
pub(super) fn changes(configured: &Settings, current: &Settings) -> Changes {
    let settable = PARAMETERS.iter().filter(|it| it.set.is_some() && it.name != NOT_CARRIED);
    let changed = settable.filter(|it| (it.get)(configured) != (it.get)(current));
    changed.map(|it| (it.name.to_owned(), (it.get)(current))).collect()
}

pub(super) fn apply(changes: &Changes, settings: &mut Settings) {
    for (name, value) in changes {
        let set = parameter(name).and_then(|parameter| parameter.set);
        if let Err(reason) = set.map_or(Err("unknown parameter"), |set| set(settings, value)) {
            tracing::warn!("the value of CONFIG SET {name} is dropped: {reason}");
        }
    }
}
