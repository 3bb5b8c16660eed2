//! Maps the host names of backends to their resolved addresses. Addresses that lead back to this
//! node are dropped, whatever DNS returns.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use dataplane::publish::Publisher;
use net::dns::{Answer, NamedAddress, Names};
use proxy::{ActiveConfig, ResolvedName};
use routing::config::{BackendId, CompiledConfig};

use crate::node::config::listeners::Listeners;

const LOG_TARGET: &str = "corelane::names";

/// How long startup or a reload waits for the first lookup of a new name.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Resolved addresses by host name and port.
pub(crate) type ResolvedNames = HashMap<(String, u16), ResolvedName>;

fn all(config: &CompiledConfig) -> impl Iterator<Item = (&str, u16)> {
    (0..config.backends()).flat_map(|n| config.backend(BackendId(n)).names())
}

/// The backend host names in `config`.
pub(crate) fn of(config: &CompiledConfig) -> BTreeSet<String> {
    all(config).map(|(name, _)| name.to_owned()).collect()
}

/// Looks up the names of the backends that have failed since the last call, since they may have
/// moved to other addresses.
pub(crate) fn refresh_failed(names: &Names, served: &Publisher<ActiveConfig>) {
    let active = served.subscribe();
    for name in active.get().take_failed_names() {
        names.refresh(name);
    }
}

/// The addresses of each backend name, without the node's own listeners, where requests would loop.
pub(crate) fn resolved(
    config: &CompiledConfig,
    answers: &HashMap<String, Answer>,
    listeners: &Listeners,
) -> ResolvedNames {
    let mut resolved = HashMap::new();
    for (name, port) in all(config) {
        let Some(answer) = answers.get(name) else { continue };
        let addresses = |list: &[NamedAddress]| -> Vec<(SocketAddr, u32)> {
            let address = |one: &NamedAddress| SocketAddr::new(one.ip, one.port.unwrap_or(port));
            let is_foreign = |at: &SocketAddr| {
                let own = listeners.reached_by(*at);
                if let Some(own) = own {
                    tracing::warn!(
                        target: LOG_TARGET, "{name} also resolves to {at}, which leads back to this node, which \
                         listens on {own}: it gets no requests"
                    );
                }
                own.is_none()
            };
            let weighted = list.iter().map(|one| (address(one), one.weight));
            weighted.filter(|(at, _)| is_foreign(at)).collect()
        };
        let first = addresses(&answer.first);
        let reserve = addresses(&answer.reserve).into_iter().map(|(at, _)| at).collect();
        resolved.insert((name.to_owned(), port), ResolvedName { first, reserve });
    }
    resolved
}
