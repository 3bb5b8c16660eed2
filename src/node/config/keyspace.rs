//! Applies the settings of a Keyspace document to the shards.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::durability::Durability;
use dataplane::publish::{Publisher, UpdateError};
use dataplane::shard::ShardHandle;
use documents::resources::model::{Keyspace, KeyspaceSetting};
use driver::Waker;
use shards::settings::Settings;
use shards::settings::lasting::{Values, add_value};

/// How long the shards may take to apply changed cache settings.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const BUSY: &str = "earlier settings have not reached all shards yet; try again";

/// The handles and wakers of all shards.
pub(crate) type Shards<'a> = (&'a [Arc<ShardHandle>], &'a [Waker]);

/// The parameters that a Keyspace sets.
///
/// # Errors
/// A line with the position of each invalid setting.
pub(crate) fn values(keyspace: &Keyspace) -> Result<Values, String> {
    let mut fields = Values::new();
    fields.extend(keyspace.maxmemory.map(|bytes| ("maxmemory", bytes.to_string().into())));
    fields.extend(keyspace.eviction.clone().map(|policy| ("maxmemory-policy", policy.into())));
    let has_journal = keyspace.durability != Some(Durability::None);
    let (mut values, mut errors) = (Values::new(), Vec::new());
    for KeyspaceSetting { name, value, location } in &keyspace.settings {
        let lower = name.to_lowercase();
        let reason = match add_value(&mut values, name, value.as_bytes()) {
            Err(error) => error.to_string(),
            Ok(()) if fields.contains_key(&*lower) => "another field of spec sets it too".into(),
            Ok(()) if lower == "appendfsync" && !has_journal => "spec.durability is none".into(),
            Ok(()) => continue,
        };
        errors.push(format!("{location}: Keyspace default: spec.settings.{name}: {reason}"));
    }
    let durability = keyspace.durability.filter(|_| has_journal);
    fields.extend(durability.map(|durability| ("appendfsync", durability.name().into())));
    fields.extend(values);
    if errors.is_empty() { Ok(fields) } else { Err(errors.join("\n")) }
}

/// Applies a changed Keyspace to a running node, and returns its values.
///
/// # Errors
/// If a setting is invalid, or a shard does not respond.
pub(crate) fn apply(
    keyspace: &Keyspace,
    settings: &Publisher<Settings>,
    shards: Shards<'_>,
) -> Result<Values, String> {
    let (mut document, old) = (values(keyspace)?, settings.subscribe().get().clone());
    if !keyspace.settings.iter().any(|it| it.name.eq_ignore_ascii_case("appendfsync")) {
        // `spec.durability` takes effect at the next start.
        document.remove("appendfsync");
        document.extend(
            old.sources.document().get("appendfsync").map(|it| ("appendfsync", it.clone())),
        );
    }
    if document != *old.sources.document() {
        update(settings, shards, |settings| settings.change_document(document.clone()))?;
        let count = settings.subscribe().get().configured_databases();
        raise_databases(count, settings, shards)?;
    }
    Ok(document)
}

/// Lets clients select all databases that have been loaded, even if `databases` is lower.
///
/// # Errors
/// If a shard does not respond.
pub(crate) fn show_loaded_databases(
    settings: &Publisher<Settings>,
    shards: Shards<'_>,
) -> Result<(), String> {
    let loaded = shards.0.iter().map(|shard| shard.shard_stats.databases.get()).max();
    raise_databases(loaded.unwrap_or(0) as u8, settings, shards)
}

fn raise_databases(
    count: u8,
    settings: &Publisher<Settings>,
    shards: Shards<'_>,
) -> Result<(), String> {
    if count <= settings.subscribe().get().databases {
        return Ok(());
    }
    update(settings, shards, |settings| settings.allocated_databases = count)?;
    wait_until(|| shards.0.iter().all(|shard| shard.shard_stats.databases.get() >= count.into()))?;
    update(settings, shards, |settings| settings.databases = settings.databases.max(count))
}

fn update(
    settings: &Publisher<Settings>,
    (_, wakers): Shards<'_>,
    change: impl Fn(&mut Settings),
) -> Result<(), String> {
    wait_until(|| {
        let published: Result<_, UpdateError<()>> = settings.update(|old| {
            let mut new = old.clone();
            change(&mut new);
            Ok(new)
        });
        wakers.iter().for_each(Waker::wake);
        published.is_ok()
    })
}

fn wait_until(mut is_done: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        if Instant::now() > deadline {
            return Err(BUSY.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
