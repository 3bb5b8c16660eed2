//! Decides whether a user may run a request.

use store::glob;
use store::number;

use super::selector::{READ, WRITE};
use super::{Selector, User};
use crate::command::{Args, CommandSpec, Flags};
use crate::ids::DbId;

/// A command to check against a user's ACL rules, with its subcommand already resolved.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The command's entry in the command table.
    pub spec: &'static CommandSpec,
    /// The command's arguments.
    pub args: &'a Args<'a>,
    /// The selected database.
    pub db: DbId,
    /// The number of databases. Out-of-range database numbers are left for the command itself to
    /// reject.
    pub databases: u8,
}

/// Why an ACL check denies a request. If several selectors deny it, the latest variant in this enum
/// is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The database is not allowed.
    Database,
    /// The command is not allowed.
    Command,
    /// A key is not allowed.
    Key,
    /// The name or password is wrong.
    Auth,
    /// A channel is not allowed.
    Channel,
    /// BY or GET of SORT needs permission to read all keys.
    SortPattern,
}

/// A denied request: the reason and the index of the offending argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denial {
    /// Why the request is denied.
    pub reason: Reason,
    /// The index of the denied argument; 0 if the command as a whole is denied.
    pub argument: usize,
}

impl Denial {
    /// The denied command, key, channel or database.
    pub(crate) fn object<'a>(self, request: &Request<'a>) -> &'a [u8] {
        match self.argument {
            0 => request.spec.name.as_bytes(),
            argument => request.args.at(argument),
        }
    }

    /// The error message of an ACL denial, without an error code. `verbose` is set only for ACL
    /// DRYRUN.
    pub(crate) fn message(self, user: &[u8], request: &Request<'_>, verbose: bool) -> String {
        let [user, object] = [user, self.object(request)].map(String::from_utf8_lossy);
        let noun = if self.reason == Reason::Key { "key" } else { "channel" };
        match (self.reason, verbose) {
            (Reason::Command | Reason::Auth, _) => {
                format!("User {user} has no permissions to run the '{object}' command")
            }
            (Reason::Database, true) => {
                format!("User {user} has no permissions to access database {object}")
            }
            (Reason::Database, false) => "No permissions to access database".into(),
            (Reason::Key | Reason::Channel, true) => {
                format!("User {user} has no permissions to access the '{object}' {noun}")
            }
            (Reason::Key | Reason::Channel, false) => format!("No permissions to access a {noun}"),
            (Reason::SortPattern, _) => {
                let option = object.to_uppercase();
                format!("{option} option of SORT denied due to insufficient ACL permissions.")
            }
        }
    }
}

impl User {
    /// Checks a request against all selectors.
    ///
    /// # Errors
    /// If no selector allows the whole request.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Denial> {
        let mut denial = None;
        if !request.spec.flags.has(Flags::NO_AUTH) {
            for selector in &self.selectors {
                let Some(reason) = selector.denial(request) else { return Ok(()) };
                denial = denial.max(Some(reason));
            }
        }
        denial.map_or(Ok(()), Err)
    }

    /// Whether the user may keep a subscription.
    pub(crate) fn may_subscribe(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.allows_channel(name, is_pattern))
    }
}

impl Selector {
    fn denial(&self, request: &Request<'_>) -> Option<Denial> {
        let because = |reason| move |argument| Denial { reason, argument };
        (self.denied_database(request).map(because(Reason::Database)))
            .or_else(|| (!self.allows_command(request)).then_some(0).map(because(Reason::Command)))
            .or_else(|| self.denied_key(request).map(because(Reason::Key)))
            .or_else(|| self.denied_channel(request).map(because(Reason::Channel)))
            .or_else(|| self.denied_sort_option(request).map(because(Reason::SortPattern)))
    }

    fn allows_command(&self, Request { spec, args, .. }: &Request<'_>) -> bool {
        let is_first =
            |arg: &[u8]| args.get(1).is_some_and(|first| first.eq_ignore_ascii_case(arg));
        self.commands[spec.number()]
            || self.first_args.iter().any(|(number, arg)| *number == spec.number() && is_first(arg))
    }

    fn denied_database(&self, request: &Request<'_>) -> Option<usize> {
        let (allowed, Request { spec, args, .. }) = (self.databases.as_ref()?, request);
        let is_denied = |n: &usize| {
            let id = args.get(*n).and_then(number::integer);
            id.is_some_and(|id| {
                (0..request.databases.into()).contains(&id) && !allowed.contains(&id)
            })
        };
        let named = match spec.name {
            "flushall" | "sync" | "cl.export" => return Some(0),
            "select" => return Some(1).filter(is_denied),
            "swapdb" => return (1..3).find(is_denied),
            "move" => Some(2).filter(is_denied),
            "copy" => (4..args.len()).find(is_denied),
            _ => None,
        };
        let data_flags = [Flags::KEYSPACE, Flags::READONLY, Flags::WRITE];
        let uses_selected = !spec.flags.has(Flags::PUBSUB)
            && (!spec.keys.is_none() || data_flags.iter().any(|flag| spec.flags.has(*flag)));
        named.or((uses_selected && !allowed.contains(&request.db.0.into())).then_some(0))
    }

    fn denied_key(&self, request: &Request<'_>) -> Option<usize> {
        let (patterns, Request { spec, args, .. }) = (self.keys.as_ref()?, request);
        if spec.flags.has(Flags::PUBSUB) {
            return None; // sharded channels are routed like keys
        }
        let mut keys = spec.keys.of(args).enumerate();
        let denied = keys.find(|(nth, argument)| {
            let needed = needed_permissions(request, *nth);
            !patterns.iter().any(|(pattern, permissions)| {
                permissions & needed == needed && glob::matches(pattern, args.at(*argument), false)
            })
        });
        denied.map(|(_, argument)| argument)
    }

    fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let Some(patterns) = &self.channels else { return true };
        patterns.iter().any(|pattern| {
            if is_pattern { **pattern == *name } else { glob::matches(pattern, name, false) }
        })
    }

    fn denied_channel(&self, Request { spec, args, .. }: &Request<'_>) -> Option<usize> {
        let end = match spec.name {
            "publish" | "spublish" => args.len().min(2),
            "subscribe" | "ssubscribe" | "psubscribe" => args.len(),
            _ => return None,
        };
        (1..end).find(|n| !self.allows_channel(args.at(*n), spec.name == "psubscribe"))
    }

    fn denied_sort_option(&self, Request { spec, args, .. }: &Request<'_>) -> Option<usize> {
        let patterns = self.keys.as_ref().filter(|_| matches!(spec.name, "sort" | "sort_ro"))?;
        if patterns
            .iter()
            .any(|(pattern, permissions)| **pattern == *b"*" && permissions & READ != 0)
        {
            return None;
        }
        let mut n = 2;
        while let Some(value) = args.get(n + 1) {
            match args.at(n).to_ascii_lowercase().as_slice() {
                b"get" => return Some(n),
                b"by" if value.contains(&b'*') => return Some(n),
                b"by" | b"store" => n += 2,
                _ => n += 1,
            }
        }
        None
    }
}

/// The `READ` and `WRITE` permission bits that a request needs for its `nth` key. With 0, any ACL
/// key pattern that matches the key suffices.
fn needed_permissions(Request { spec, args, .. }: &Request<'_>, nth: usize) -> u8 {
    let has = |from, word: &[u8]| args.from(from).any(|arg| arg.eq_ignore_ascii_case(word));
    match spec.name {
        "set" if !has(3, b"get") && !has(3, b"ifeq") => return WRITE,
        "bitfield" if !has(2, b"set") && !has(2, b"incrby") => return READ,
        _ => {}
    }
    let Some(access) = spec.key_access.get(nth).or(spec.key_access.last()) else {
        return READ | WRITE;
    };
    access.split(' ').fold(0, |needed, flag| match flag {
        "access" => needed | READ,
        "insert" | "update" | "delete" => needed | WRITE,
        _ => needed,
    })
}
