//! Table entries of the transaction commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::connection::transaction;
use crate::command::policy::RequestPolicy;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("discard", 1, "", transaction::discard)
        .is(Group::Transactions, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::ALLOW_BUSY, Flags::IMMEDIATE], KeySpec::NONE)
        .doc("2.0.0", "O(N) in the number of watched keys", "Discards a transaction."),
    command("exec", 1, "", transaction::exec)
        .is(Group::Transactions, &[Flags::SKIP_SLOWLOG, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::IMMEDIATE], KeySpec::NONE)
        .request_policy(RequestPolicy::Exec)
        .doc("1.2.0", "That of the commands in it", "Executes a transaction unless a watched key \
            has changed."),
    command("multi", 1, "", transaction::multi)
        .is(Group::Transactions, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::NO_MULTI, Flags::ALLOW_BUSY], KeySpec::NONE)
        .doc("1.2.0", "O(1)", "Starts a transaction."),
    command("unwatch", 1, "", transaction::unwatch)
        .is(Group::Transactions, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::ALLOW_BUSY], KeySpec::NONE)
        .doc("2.2.0", "O(N) in the number of watched keys", "Stops watching all keys."),
    command("watch", -2, "<key> ...", transaction::watch)
        .is(Group::Transactions, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST, Flags::NO_MULTI, Flags::ALLOW_BUSY, Flags::KEEPS_ARGS], KeySpec::ALL)
        .request_policy(RequestPolicy::Watch)
        .key_access(&["RO"])
        .doc("2.2.0", "O(N) in the number of keys", "Watches keys. The next transaction fails if \
            one of them changes before it."),
];
