//! Keeps a transaction from destroying data that it could not read for lack of memory.
//!
//! A command that gets `-OOM` protects the keys that it would have read. The transaction's later writes
//! to those keys get `-OOM` too, as LTRIM does after LRANGE. All other commands run.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use memchr::memmem;
use store::pace;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Args, CommandError, CommandSpec, Flags, Group, RequestPolicy, reach_of, resolve, sort,
};
use crate::reply::{Mark, Reply};
use crate::script::{NO_ROOM_SUFFIX, Reach, Scripts};

/// The keys that one command of a transaction uses, in any database.
#[derive(Debug)]
pub(crate) struct KeyUse {
    /// The hashes of the keys' names. `None` if the command may use any key.
    hashes: Option<Vec<u64>>,
    /// Whether the command passes the keys' data on, to its client or to another key.
    reads: bool,
    writes: bool,
}

impl KeyUse {
    /// `script_reach` is called if the command is a script.
    pub(crate) fn of(
        spec: &'static CommandSpec,
        args: &Args<'_>,
        script_reach: impl FnOnce() -> Reach,
    ) -> Self {
        let spec = resolve(spec, args);
        let uses_data = spec.may_write() || spec.flags.has(Flags::READONLY);

        let uses_any_key = match spec.request_policy {
            RequestPolicy::Script => script_reach() == Reach::Anything,
            RequestPolicy::AllShards(_) | RequestPolicy::Cursor => spec.group != Group::Scripting,
            _ => sort::reads_any_slot(spec, args),
        };
        let hashes = || pace::each(spec.keys.of(args)).map(|n| xxh3_64(args.at(n))).collect();

        // DEL, EXISTS and MSET return no data, and SET or RPUSH fail only for what they add.
        let passes_no_data = matches!(spec.request_policy, RequestPolicy::Sum | RequestPolicy::All)
            || spec.flags.has(Flags::DENYOOM)
                && spec.keys.is_single()
                && !returns_old_value(spec, args);
        // Nor do HDEL, EXPIRE or LLEN, whose key specifications lack `access`.
        let accesses_data = spec.request_policy == RequestPolicy::Script
            || spec.key_access.is_empty()
            || spec.key_access.iter().any(|flags| flags.contains("access"));

        Self {
            hashes: (!uses_any_key).then(hashes),
            reads: uses_data && accesses_data && !passes_no_data,
            writes: spec.may_write(),
        }
    }

    /// The hashes of the keys whose data the command reads. `None` if it may read any key.
    pub(crate) fn read_keys(&self) -> Option<&[u64]> {
        if self.reads { self.hashes.as_deref() } else { Some(&[]) }
    }
}

/// Whether a command is GETSET, or SET with the option GET.
fn returns_old_value(spec: &CommandSpec, args: &Args<'_>) -> bool {
    match spec.name {
        "getset" => true,
        "set" => args.from(3).any(|word| word.eq_ignore_ascii_case(b"get")),
        _ => false,
    }
}

/// The keys that a transaction must not write.
#[derive(Debug, Default)]
pub(crate) struct WriteBarrier {
    /// Whether any key is protected.
    is_raised: bool,
    protects_all_keys: bool,
    hashes: BTreeSet<u64>,
}

impl WriteBarrier {
    /// Protects the keys that a command reads.
    pub(crate) fn protect(&mut self, command: &KeyUse) {
        if !command.reads {
            return;
        }

        match &command.hashes {
            Some(hashes) => self.hashes.extend(pace::each(hashes)),
            None => self.protects_all_keys = true,
        }
        self.is_raised = self.protects_all_keys || !self.hashes.is_empty();
    }

    /// Whether a command may write a protected key.
    pub(crate) fn blocks(&self, command: &KeyUse) -> bool {
        let is_protected = |hash| self.protects_all_keys || self.hashes.contains(hash);

        self.is_raised
            && command.writes
            && command.hashes.as_ref().is_none_or(|hashes| pace::each(hashes).any(is_protected))
    }

    /// Like [`Self::blocks`]. Such a command must get [`CommandError::NO_ROOM`] instead of running.
    #[inline]
    pub(crate) fn refuses(
        &self,
        scripts: &Scripts,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> bool {
        self.is_raised && self.blocks(&KeyUse::of(spec, args, || reach_of(scripts, spec, args)))
    }

    /// Protects the keys of a command if its reply, which begins at `mark`, reports a lack of memory.
    #[inline]
    pub(crate) fn note(
        &mut self,
        scripts: &Scripts,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        reply: &Reply,
        mark: Mark,
    ) {
        if reply.error_since(mark).is_some_and(|error| is_lack_of_memory(spec, error)) {
            self.protect(&KeyUse::of(spec, args, || reach_of(scripts, spec, args)));
        }
    }

    /// Removes the protection of all keys, for the next transaction.
    #[inline]
    pub(crate) fn reset(&mut self) {
        if self.is_raised {
            *self = Self::default();
        }
    }
}

/// Whether the `error` of a command says that its memory has ended. That of `maxmemory` does not count,
/// since Redis continues the transaction after it. Nor does that of `script-memory-limit`.
#[cold]
pub(crate) fn is_lack_of_memory(spec: &CommandSpec, error: &[u8]) -> bool {
    let is_script = spec.request_policy == RequestPolicy::Script;

    error.starts_with(CommandError::NO_ROOM.as_bytes())
        || error.starts_with(CommandError::System.text().as_bytes())
        || is_script && memmem::find(error, NO_ROOM_SUFFIX.as_bytes()).is_some()
}
