//! A selector: one set of rules for commands, keys, channels and databases.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use store::number;

use super::RuleError;
use crate::command::{COMMANDS, CommandSpec, Flags, find_command, redis_equivalents};

/// Names of the categories, in the order of ACL CAT.
#[rustfmt::skip]
const CATEGORIES: [&str; 21] = [
    "keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap",
    "hyperloglog", "geo", "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous",
    "connection", "transaction", "scripting",
];

/// Categories of Redis 8 and its modules. As on a server without modules, ACL CAT omits them. Only
/// `bloom`, `cms` and `json` have commands here.
#[rustfmt::skip]
const MODULE_CATEGORIES: [&str; 9] = [
    "bloom", "cms", "cuckoo", "topk", "tdigest", "json", "search", "timeseries", "array",
];

/// Prefixes of the commands of modules that Corelane lacks. Rules may name these commands.
const UNSUPPORTED_MODULES: [&str; 5] = ["cf.", "topk.", "tdigest.", "ft.", "ts."];

/// Commands of Valkey that Corelane lacks. Rules may name them, so that existing users carry over.
#[rustfmt::skip]
const UNSUPPORTED_COMMANDS: &[&str] = &[
    "debug", "failover", "migrate", "pfdebug", "pfselftest", "psync", "restore-asking",
    "module|load", "module|loadex", "module|unload", "cluster|addslots", "cluster|addslotsrange",
    "cluster|bumpepoch", "cluster|cancelslotmigrations", "cluster|delslots",
    "cluster|delslotsrange", "cluster|failover", "cluster|flushslot", "cluster|flushslots",
    "cluster|forget", "cluster|getslotmigrations", "cluster|meet", "cluster|migrateslots",
    "cluster|replicate", "cluster|reset", "cluster|saveconfig", "cluster|set-config-epoch",
    "cluster|setslot", "cluster|slot-stats", "cluster|syncslots",
];

/// Whether Redis has a command with this name that Corelane lacks.
pub fn is_unsupported_command(name: &[u8]) -> bool {
    is_unsupported(&name.to_ascii_lowercase(), false)
}

/// Whether an ACL rule names a Redis command that Corelane lacks. If the rule allows the command
/// (`is_allowed`), the form `command|first-arg` also counts.
fn is_unsupported(name: &[u8], is_allowed: bool) -> bool {
    let is_of_module = |prefix: &&str| {
        let rest = name.strip_prefix(prefix.as_bytes()).unwrap_or_default();
        !rest.is_empty() && rest.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'_')
    };
    UNSUPPORTED_MODULES.iter().any(is_of_module)
        || UNSUPPORTED_COMMANDS.iter().any(|command| match name.strip_prefix(command.as_bytes()) {
            Some([]) => true,
            Some([b'|', _, ..]) => is_allowed && !command.contains('|'),
            _ => false,
        })
}

/// The ACL categories of each command as a bitmask, indexed by the command's position in the table.
static CATEGORY_BITS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let bit = |name: &&str| category_bit(&name.as_bytes()[1..]).unwrap_or(0);
    COMMANDS.iter().map(|spec| spec.categories().iter().map(bit).sum()).collect()
});

fn category_bit(name: &[u8]) -> Option<u32> {
    let mut all = CATEGORIES.iter().chain(&MODULE_CATEGORIES);
    let position = all.position(|known| name.eq_ignore_ascii_case(known.as_bytes()));
    position.map(|position| 1 << position)
}

/// The categories that ACL CAT lists.
pub(crate) fn categories() -> &'static [&'static str] {
    &CATEGORIES
}

/// A filter for the commands of a category; `None` if there is no such category.
pub(crate) fn is_in_category(name: &[u8]) -> Option<impl Fn(&'static CommandSpec) -> bool + use<>> {
    let bit = category_bit(name)?;
    Some(move |spec: &'static CommandSpec| CATEGORY_BITS[spec.number()] & bit != 0)
}

/// Permission to read a key.
pub(super) const READ: u8 = 1;
/// Permission to write a key.
pub(super) const WRITE: u8 = 2;

/// One set of ACL rules. A request is allowed if a single selector allows all its parts.
#[derive(Clone, Debug)]
pub(crate) struct Selector {
    /// Whether each command is allowed, indexed by its position in the command table.
    pub(super) commands: Vec<bool>,
    /// Exceptions to denied commands, as in the rule `+select|0`: each is a command's index and the
    /// first argument with which it is allowed.
    pub(super) first_args: Vec<(usize, Box<[u8]>)>,
    /// Whether the selector's command rules start from `+@all` rather than `-@all`.
    starts_from_all: bool,
    /// The command rules that follow the initial `+@all` or `-@all`, in the order in which they
    /// apply.
    command_rules: Vec<Vec<u8>>,
    /// Key patterns with their permissions; `None` is all keys.
    pub(super) keys: Option<Vec<(Box<[u8]>, u8)>>,
    /// Channel patterns; `None` is all channels.
    pub(super) channels: Option<Vec<Box<[u8]>>>,
    /// The allowed databases; `None` for all.
    pub(super) databases: Option<BTreeSet<i64>>,
}

fn has_spaces(pattern: &[u8]) -> bool {
    pattern.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0B))
}

impl Selector {
    /// Creates an ACL selector that allows no commands and no keys. `all_channels` allows all
    /// Pub/Sub channels, as set by `acl-pubsub-default`.
    pub(super) fn new(all_channels: bool) -> Self {
        Self {
            commands: vec![false; COMMANDS.len()],
            first_args: Vec::new(),
            starts_from_all: false,
            command_rules: Vec::new(),
            keys: Some(Vec::new()),
            channels: (!all_channels).then(Vec::new),
            databases: None,
        }
    }

    /// Whether the selector allows every request.
    pub(super) fn is_unrestricted(&self) -> bool {
        self.starts_from_all
            && self.command_rules.is_empty()
            && self.keys.is_none()
            && self.channels.is_none()
            && self.databases.is_none()
    }

    pub(super) fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        const RULE_NS: u64 = 2_000;
        const COMPARISON_NS: u64 = 10;

        // A new pattern is compared with each known one.
        let keys = self.keys.as_ref().map_or(0, Vec::len);
        let channels = self.channels.as_ref().map_or(0, Vec::len);
        base::spend(RULE_NS + COMPARISON_NS * (keys + channels) as u64);

        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => self.keys = None,
            b"resetkeys" => self.keys = Some(Vec::new()),
            b"allchannels" | b"&*" => self.channels = None,
            b"resetchannels" => self.channels = Some(Vec::new()),
            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some(BTreeSet::new()),
            b"allcommands" | b"+@all" => self.reset_commands(true),
            b"nocommands" | b"-@all" => self.reset_commands(false),
            [b'~' | b'%', ..] => self.add_key_pattern(rule)?,
            [b'&', ..] => self.add_channel_pattern(&rule[1..])?,
            [b'd', b'b', b'=', list @ ..] => self.databases = Some(parse_databases(list)?),
            lowercase @ [sign @ (b'+' | b'-'), name @ ..] => {
                self.change_commands(name, *sign == b'+')?;
                // A rule replaces earlier ones for the same name and for its subcommands.
                self.command_rules
                    .retain(|old| !matches!(old[1..].strip_prefix(name), Some([] | [b'|', ..])));
                self.command_rules.push(lowercase.to_vec());
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn reset_commands(&mut self, is_allowed: bool) {
        self.commands.fill(is_allowed);
        self.first_args.clear();
        self.command_rules.clear();
        self.starts_from_all = is_allowed;
    }

    fn change_commands(&mut self, name: &[u8], is_allowed: bool) -> Result<(), RuleError> {
        let specs: Vec<&'static CommandSpec> = if let Some(category) = name.strip_prefix(b"@") {
            let is_member = is_in_category(category).ok_or(RuleError::UnknownName)?;
            COMMANDS.iter().filter(|spec| is_member(spec)).collect()
        } else if let Some(spec) = find_command(name) {
            vec![spec]
        } else if is_unsupported(name, is_allowed) {
            Vec::new()
        } else if is_allowed {
            return self.allow_first_arg(name);
        } else {
            return Err(RuleError::UnknownName);
        };
        // A container's rule covers its subcommands. Categories name them one by one.
        let is_category = name.starts_with(b"@");
        for spec in specs {
            for spec in spec.subcommands().filter(|_| !is_category).chain([spec]) {
                self.commands[spec.number()] = is_allowed;
                self.first_args.retain(|(number, _)| *number != spec.number());
            }
        }
        for (spec, equivalents) in redis_equivalents() {
            let is_allowed = |name: &&str| {
                find_command(name.as_bytes()).is_some_and(|spec| self.commands[spec.number()])
            };
            self.commands[spec.number()] = equivalents.iter().all(is_allowed);
        }
        Ok(())
    }

    fn allow_first_arg(&mut self, name: &[u8]) -> Result<(), RuleError> {
        let bar = name.iter().rposition(|byte| *byte == b'|').ok_or(RuleError::UnknownName)?;
        let spec = find_command(&name[..bar]).ok_or(RuleError::UnknownName)?;
        match &name[bar + 1..] {
            _ if spec.is_subcommand => return Err(RuleError::FirstArgOfSubcommand),
            [] => return Err(RuleError::Syntax),
            _ if spec.flags.has(Flags::CONTAINER) => return Err(RuleError::UnknownName),
            arg => self.first_args.push((spec.number(), arg.into())),
        }
        Ok(())
    }

    fn add_key_pattern(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let patterns = self.keys.as_mut().ok_or(RuleError::AfterAllKeys)?;
        let tilde = rule.iter().position(|byte| *byte == b'~').unwrap_or(rule.len());
        let mut permissions = if tilde == 0 { READ | WRITE } else { 0 };
        for letter in rule[..tilde].iter().skip(1) {
            permissions |= match letter.to_ascii_uppercase() {
                b'R' => READ,
                b'W' => WRITE,
                _ => return Err(RuleError::Syntax),
            };
        }
        let pattern = rule.get(tilde + 1..).unwrap_or_default();
        if permissions == 0 || has_spaces(pattern) {
            return Err(RuleError::Syntax);
        }
        match patterns.iter_mut().find(|(known, _)| **known == *pattern) {
            Some((_, known)) => *known |= permissions,
            None => patterns.push((pattern.into(), permissions)),
        }
        Ok(())
    }

    fn add_channel_pattern(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        let patterns = self.channels.as_mut().ok_or(RuleError::AfterAllChannels)?;
        if has_spaces(pattern) {
            return Err(RuleError::Syntax);
        }
        if !patterns.iter().any(|known| **known == *pattern) {
            patterns.push(pattern.into());
        }
        Ok(())
    }

    pub(crate) fn command_rules(&self) -> Vec<Vec<u8>> {
        let first = if self.starts_from_all { b"+@all" } else { b"-@all" };
        [first.to_vec()].into_iter().chain(self.command_rules.iter().cloned()).collect()
    }

    pub(crate) fn key_rules(&self) -> Vec<Vec<u8>> {
        let Some(patterns) = &self.keys else { return vec![b"~*".to_vec()] };
        let prefix = |permissions| match permissions {
            READ => &b"%R~"[..],
            WRITE => b"%W~",
            _ => b"~",
        };
        patterns
            .iter()
            .map(|(pattern, permissions)| [prefix(*permissions), pattern].concat())
            .collect()
    }

    pub(crate) fn channel_rules(&self) -> Vec<Vec<u8>> {
        let Some(patterns) = &self.channels else { return vec![b"&*".to_vec()] };
        patterns.iter().map(|pattern| [b"&", &**pattern].concat()).collect()
    }

    /// The selector's ACL rule for databases; `None` if no database is allowed.
    pub(crate) fn database_rule(&self) -> Option<Vec<u8>> {
        let Some(databases) = &self.databases else { return Some(b"alldbs".to_vec()) };
        let numbers: Vec<String> = databases.iter().map(i64::to_string).collect();
        (!numbers.is_empty()).then(|| format!("db={}", numbers.join(",")).into_bytes())
    }

    /// The rules as ACL LIST shows them.
    pub(super) fn rules(&self) -> Vec<Vec<u8>> {
        let mut rules = self.key_rules();
        rules.extend(self.channels.is_some().then(|| b"resetchannels".to_vec()));
        rules.extend(self.channel_rules());
        rules.push(self.database_rule().unwrap_or_else(|| b"resetdbs".to_vec()));
        rules.extend(self.command_rules());
        rules
    }

    /// The ACL rules from which the selector can be recreated exactly, for storage.
    pub(super) fn stored_rules(&self) -> Vec<Vec<u8>> {
        let mut rules = self.rules();
        // `%R~* %W~*` is shown as `~*`, which would reject the patterns after it.
        for rule in rules.iter_mut().filter(|rule| self.keys.is_some() && *rule == b"~*") {
            *rule = b"%RW~*".to_vec();
        }
        rules
    }
}

fn parse_databases(list: &[u8]) -> Result<BTreeSet<i64>, RuleError> {
    let parse = |text| match number::integer(text).ok_or(RuleError::Syntax)? {
        id @ 0..=0x7FFF_FFFF => Ok(id),
        _ => Err(RuleError::DatabaseRange),
    };
    list.split(|byte| *byte == b',').map(parse).collect()
}
