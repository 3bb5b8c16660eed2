//! Command metadata: arity, flags, key positions and documentation.
//!
//! COMMAND, COMMAND DOCS, the reference page, arity checks and routing all read these definitions.

#![forbid(unsafe_code)]

use store::number;

use super::forwarding::{ProxyRoute, RelayRoute};
use super::key_search::KeySearch;
use super::policy::{RequestPolicy, ResponsePolicy};
use super::{Args, COMMANDS, CommandError, Context};

/// Properties of a command; names as COMMAND INFO shows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(u32);

impl Flags {
    /// No flags.
    pub const NONE: Self = Self(0);
    /// The command may change keys.
    pub const WRITE: Self = Self(1);
    /// The command only reads keys.
    pub const READONLY: Self = Self(1 << 1);
    /// The command may allocate memory, so it is rejected when `maxmemory` is reached.
    pub const DENYOOM: Self = Self(1 << 2);
    /// An administrative command.
    pub const ADMIN: Self = Self(1 << 3);
    /// The command takes constant time.
    pub const FAST: Self = Self(1 << 4);
    /// The command is allowed before authentication.
    pub const NO_AUTH: Self = Self(1 << 5);
    /// The command is allowed while the node is loading its keys.
    pub const LOADING: Self = Self(1 << 6);
    /// The command is allowed on a stale replica.
    pub const STALE: Self = Self(1 << 7);
    /// The command is not allowed in a transaction.
    pub const NO_MULTI: Self = Self(1 << 8);
    /// The command is not allowed in scripts.
    pub const NOSCRIPT: Self = Self(1 << 9);
    /// The command is executed at once, not queued, between MULTI and EXEC.
    pub const IMMEDIATE: Self = Self(1 << 10);
    /// The command is only a container of subcommands, like CLIENT.
    pub const CONTAINER: Self = Self(1 << 11);
    /// The command may span several event loop iterations. The client's later commands wait for it.
    pub const INCREMENTAL: Self = Self(1 << 12);
    /// The command is in the ACL category `@dangerous`.
    pub const DANGEROUS: Self = Self(1 << 13);
    /// The command is excluded from SLOWLOG and COMMANDLOG.
    pub const SKIP_SLOWLOG: Self = Self(1 << 14);
    /// The command is allowed while a long script is running.
    pub const ALLOW_BUSY: Self = Self(1 << 15);
    /// The command is not shown to MONITOR clients.
    pub const SKIP_MONITOR: Self = Self(1 << 16);
    /// The command is available in Sentinel mode.
    pub const SENTINEL: Self = Self(1 << 17);
    /// The command is in the ACL category `@keyspace`.
    pub const KEYSPACE: Self = Self(1 << 18);
    /// The key positions depend on the arguments.
    pub const MOVABLEKEYS: Self = Self(1 << 19);
    /// The command may block until a key is ready.
    pub const BLOCKING: Self = Self(1 << 20);
    /// A pub/sub command.
    pub const PUBSUB: Self = Self(1 << 21);
    /// The command may be called without keys, like EVAL.
    pub const NO_MANDATORY_KEYS: Self = Self(1 << 22);

    /// The duration of every call is measured instead of sampled, since the command may take long.
    pub const TIMED: Self = Self(1 << 23);
    /// The command may set a TTL that counts from its own time.
    pub const SETS_TTL: Self = Self(1 << 24);
    /// The write also runs on a node without room, since it only removes data or asks for room itself.
    pub const ALLOW_FULL: Self = Self(1 << 25);
    /// The write is allowed at `maxmemory`, but may take memory, like EXPIRE. The table sets this flag for
    /// each write that has neither [`Self::DENYOOM`] nor [`Self::ALLOW_FULL`], and with
    /// [`Self::KEEPS_ARGS`].
    pub const MAY_GROW: Self = Self(1 << 26);
    /// The write only moves an element between keys. Despite [`Self::DENYOOM`], it runs at the node's
    /// limit like one with [`Self::MAY_GROW`], so that a reliable queue can be drained.
    pub const MOVES: Self = Self(1 << 27);
    /// The command keeps its arguments outside the keys, like SUBSCRIBE, and asks for their room.
    pub const KEEPS_ARGS: Self = Self(1 << 28);
    /// The reply may be the only copy of data that the command has removed, as with LPOP or GETDEL. The
    /// table sets this flag for the key specification `RW access delete`, and for scripts that may write.
    pub const POPS: Self = Self(1 << 29);
    /// Like [`Self::POPS`], if the call has the option GET.
    pub const POPS_WITH_GET: Self = Self(1 << 30);

    /// The union of both flag sets.
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether all flags of `other` are set.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether any flag of `other` is set.
    pub const fn has_any(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// The flag names that COMMAND INFO reports.
    pub fn names(self) -> Vec<&'static str> {
        [
            (Self::WRITE, "write"),
            (Self::READONLY, "readonly"),
            (Self::DENYOOM, "denyoom"),
            (Self::ADMIN, "admin"),
            (Self::NOSCRIPT, "noscript"),
            (Self::LOADING, "loading"),
            (Self::STALE, "stale"),
            (Self::SKIP_MONITOR, "skip_monitor"),
            (Self::SKIP_SLOWLOG, "skip_commandlog"),
            (Self::FAST, "fast"),
            (Self::NO_AUTH, "no_auth"),
            (Self::NO_MULTI, "no_multi"),
            (Self::ALLOW_BUSY, "allow_busy"),
            (Self::BLOCKING, "blocking"),
            (Self::PUBSUB, "pubsub"),
            (Self::SENTINEL, "sentinel"),
            (Self::NO_MANDATORY_KEYS, "no_mandatory_keys"),
            (Self::MOVABLEKEYS, "movablekeys"),
        ]
        .into_iter()
        .filter(|(flag, _)| self.has(*flag))
        .map(|(_, name)| name)
        .collect()
    }
}

/// A command's group in COMMAND DOCS and the reference page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Commands on keys of any type.
    Generic,
    /// String commands.
    String,
    /// Hash commands.
    Hash,
    /// List commands.
    List,
    /// Set commands.
    Set,
    /// Sorted set commands.
    SortedSet,
    /// Stream commands.
    Stream,
    /// Bitmap commands.
    Bitmap,
    /// HyperLogLog commands.
    HyperLogLog,
    /// Geospatial commands.
    Geo,
    /// Bloom filter commands (BF.*).
    Bloom,
    /// Count-Min sketch commands (CMS.*).
    CountMin,
    /// JSON commands (JSON.*).
    Json,
    /// Connection management.
    Connection,
    /// Server administration.
    Server,
    /// Pub/sub commands.
    PubSub,
    /// Scripts and functions.
    Scripting,
    /// MULTI, EXEC, WATCH and related commands.
    Transactions,
    /// Cluster commands.
    Cluster,
    /// Rate limit commands.
    Limits,
    /// The commands that execute requests of the memcached port.
    Memcached,
}

impl Group {
    /// The group's name in COMMAND DOCS.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Generic => "generic",
            Self::String => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::Stream => "stream",
            Self::Bitmap => "bitmap",
            Self::HyperLogLog => "hyperloglog",
            Self::Geo => "geo",
            Self::Bloom => "bloom",
            Self::CountMin => "count-min",
            Self::Json => "json",
            Self::Connection => "connection",
            Self::Server => "server",
            Self::PubSub => "pubsub",
            Self::Scripting => "scripting",
            Self::Transactions => "transactions",
            Self::Cluster => "cluster",
            Self::Limits => "limits",
            Self::Memcached => "memcached",
        }
    }
}

/// The positions of a command's keys: a fixed range, keys counted by a `numkeys` argument, and keys
/// after a keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpec {
    /// Index of the first key in the range; 0 for none.
    pub first: i8,
    /// Index of the last key in the range. Negative values count from the end: -1 is the last
    /// argument.
    pub last: i8,
    /// Distance between consecutive keys.
    pub step: i8,
    /// Index of the `numkeys` argument, which the counted keys follow; 0 for none.
    pub counted: u8,
    /// How to find further keys that follow a keyword.
    pub search: Option<KeySearch>,
}

impl KeySpec {
    /// The command has no keys.
    pub const NONE: Self = Self::range(0, 0, 0);
    /// The first argument is the only key.
    pub const ONE: Self = Self::range(1, 1, 1);
    /// The first two arguments are keys.
    pub const TWO: Self = Self::range(1, 2, 1);
    /// All arguments are keys.
    pub const ALL: Self = Self::range(1, -1, 1);
    /// Every second argument is a key.
    pub const PAIRS: Self = Self::range(1, -1, 2);

    /// Keys in the form `numkeys key ...`.
    pub const COUNTED: Self = Self::NONE.and_counted(1);
    /// Keys in the form `arg numkeys key ...`.
    pub const COUNTED_SECOND: Self = Self::NONE.and_counted(2);
    /// Keys in the form `numkeys key value ...`.
    pub const COUNTED_PAIRS: Self = Self::range(0, 0, 2).and_counted(1);
    /// All arguments but the last are keys.
    pub const ALL_BUT_LAST: Self = Self::range(1, -2, 1);
    /// Keys in the form `key numkeys key ...`.
    pub const ONE_AND_COUNTED: Self = Self::ONE.and_counted(2);
    /// The keys of XREAD and XREADGROUP.
    pub const STREAMS: Self = Self::NONE.and_search(KeySearch::Streams);

    /// Every `step`th argument from `first` to `last`. A negative `last` counts from the end.
    pub const fn range(first: i8, last: i8, step: i8) -> Self {
        Self { first, last, step, counted: 0, search: None }
    }

    pub(super) const fn and_search(self, search: KeySearch) -> Self {
        Self { search: Some(search), ..self }
    }

    const fn and_counted(self, counted: u8) -> Self {
        Self { counted, ..self }
    }

    /// Whether the command has at most one key, at a fixed position.
    pub const fn is_single(self) -> bool {
        self.first == self.last && self.counted == 0 && self.search.is_none()
    }

    /// Whether the command never takes a key.
    pub const fn is_none(self) -> bool {
        self.first == 0 && self.is_single()
    }

    /// The indexes of a call's key arguments. As in Valkey, a call with an invalid `numkeys` has no
    /// keys; it is then not routed, and fails on the client's shard.
    pub fn of(self, args: &Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let first = usize::from(self.counted) + 1;
        let step = self.counted_step();
        let room = args.len().saturating_sub(first) / step;
        let counted = match self.counted {
            0 => Some(0),
            at => {
                let number = args.get(at.into()).and_then(number::integer);
                let number = number.and_then(|number| usize::try_from(number).ok());
                number.filter(|number| (1..=room).contains(number))
            }
        };
        let fixed = if counted.is_some() { args.len() } else { 0 };
        let searched = self.search.map_or(0..0, |search| search.find(args));
        self.positions(fixed)
            .chain((first..).step_by(step).take(counted.unwrap_or(0)))
            .chain(searched)
    }

    /// Distance in argument positions between consecutive keys of the list that follows `numkeys`.
    pub(super) const fn counted_step(self) -> usize {
        if self.first == 0 && self.step == 2 { 2 } else { 1 }
    }

    /// Indexes of the keys in the fixed range, for a call with `len` arguments.
    pub fn positions(self, len: usize) -> impl Iterator<Item = usize> + use<> {
        let last = if self.last < 0 { len as i64 + i64::from(self.last) } else { self.last.into() };
        let some = self.first > 0;
        (i64::from(self.first)..=last)
            .step_by(self.step.max(1) as usize)
            .filter(move |n| some && *n < len as i64)
            .map(|n| n as usize)
    }
}

/// The function that executes a command.
pub(super) type Handler = fn(&mut Context<'_>) -> Result<(), CommandError>;

/// The definition of a command: its metadata and handler.
#[derive(Clone, Copy)]
pub struct CommandSpec {
    /// The lowercase name; `container|name` for a subcommand.
    pub name: &'static str,
    /// The exact number of arguments including the name or, if negative, the minimum.
    pub arity: i8,
    /// The command flags.
    pub flags: Flags,
    /// The positions of the key arguments.
    pub keys: KeySpec,
    /// The documentation group.
    pub group: Group,
    /// The first version of Redis, Valkey or the original module that has the command.
    pub since: &'static str,
    /// The time complexity, for COMMAND DOCS.
    pub complexity: &'static str,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The argument syntax: `<name>` is a value, `WORD` a token, `[..]` optional, `a | b` a choice,
    /// and `...` a repetition.
    pub syntax: &'static str,
    /// Key specification flags such as `RW access update`: one entry for all keys, or one per key.
    pub key_access: &'static [&'static str],
    /// The command tips that COMMAND INFO reports, which tell cluster clients how to route the
    /// command and merge its replies.
    pub tips: &'static [&'static str],
    /// Whether this is a subcommand, such as CLIENT LIST.
    pub is_subcommand: bool,
    /// How the command is routed on a node with several shards.
    pub request_policy: RequestPolicy,
    /// Where the proxy port sends the command.
    pub proxy_route: ProxyRoute,
    /// How a replica treats the command of a relayed client.
    pub relay_route: RelayRoute,
    pub(super) handler: Handler,
}

impl std::fmt::Debug for CommandSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl From<&'static CommandSpec> for store::stats::CommandId {
    #[inline]
    fn from(spec: &'static CommandSpec) -> Self {
        Self(spec.number())
    }
}

/// The index of the first option of a command with [`Flags::POPS_WITH_GET`], after its key and value.
const FIRST_OPTION: usize = 3;

const _: () = assert!(COMMANDS.len() <= store::counter::MAX_COMMANDS);

impl CommandSpec {
    /// The command's index in [`COMMANDS`].
    pub fn number(&'static self) -> usize {
        let start = COMMANDS.as_ptr() as usize;
        (std::ptr::from_ref(self) as usize - start) / size_of::<Self>()
    }

    /// Whether the command's arity allows `args` arguments, including its name.
    pub const fn takes(&self, args: usize) -> bool {
        if self.arity >= 0 { args == self.arity as usize } else { args >= -self.arity as usize }
    }

    /// Whether the command changes ACL users or function libraries.
    pub fn changes_catalog(&self) -> bool {
        self.request_policy == RequestPolicy::AllShards(ResponsePolicy::Catalog)
    }

    /// Whether the command writes, or runs a script that may write.
    #[inline]
    pub fn may_write(&self) -> bool {
        self.flags.has(Flags::WRITE)
            || self.request_policy == RequestPolicy::Script && !self.flags.has(Flags::READONLY)
    }

    /// Whether a call with `words` arguments, including its name, needs a look at [`Self::is_pop`].
    #[inline]
    pub fn may_pop(&self, words: usize) -> bool {
        self.flags.has(Flags::POPS) || self.flags.has(Flags::POPS_WITH_GET) && words > FIRST_OPTION
    }

    /// Whether a call is a *pop*: its reply may be the only copy of data that it has removed.
    #[inline]
    pub fn is_pop(&self, args: &Args<'_>) -> bool {
        let has_get = || args.from(FIRST_OPTION).any(|arg| arg.eq_ignore_ascii_case(b"get"));

        self.may_pop(args.len()) && (self.flags.has(Flags::POPS) || has_get())
    }

    /// The name of the parent command, such as `client` for CLIENT LIST; `None` unless this is a
    /// subcommand.
    pub fn parent(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(parent, _)| parent)
    }

    /// The command's subcommands, if it is a container command such as CLIENT.
    pub fn subcommands(&'static self) -> impl Iterator<Item = &'static CommandSpec> {
        let container = self.flags.has(Flags::CONTAINER);
        COMMANDS.iter().filter(move |spec| container && spec.parent() == Some(self.name))
    }

    /// The ACL categories, derived from the flags and the group.
    pub fn categories(&self) -> Vec<&'static str> {
        if self.flags.has(Flags::CONTAINER) && self.name != "command" {
            return vec!["@slow"];
        }
        let (mut categories, sorts) = (Vec::new(), matches!(self.name, "sort" | "sort_ro"));
        let mut add = |on: bool, name| {
            if on {
                categories.push(name);
            }
        };
        let dangerous = self.flags.has(Flags::ADMIN) || self.flags.has(Flags::DANGEROUS);
        add(self.flags.has(Flags::KEYSPACE), "@keyspace");
        let reads = self.flags.has(Flags::READONLY) && self.group != Group::Scripting;
        add(reads || self.name == "lolwut", "@read");
        add(self.flags.has(Flags::WRITE), "@write");
        add(self.group == Group::Set || sorts, "@set");
        add(self.group == Group::SortedSet || sorts, "@sortedset");
        add(self.group == Group::List || sorts, "@list");
        add(self.group == Group::Hash, "@hash");
        add(
            self.group == Group::String || self.group == Group::Memcached && !self.keys.is_none(),
            "@string",
        );
        add(self.group == Group::Bitmap, "@bitmap");
        add(self.group == Group::HyperLogLog, "@hyperloglog");
        add(self.group == Group::Geo, "@geo");
        add(self.group == Group::Stream, "@stream");
        add(self.group == Group::Bloom, "@bloom");
        add(self.group == Group::CountMin, "@cms");
        add(self.group == Group::Json, "@json");
        add(self.flags.has(Flags::ADMIN), "@admin");
        add(self.flags.has(Flags::FAST), "@fast");
        add(!self.flags.has(Flags::FAST), "@slow");
        add(dangerous, "@dangerous");
        let of_clients = self.group == Group::Cluster && self.flags.has(Flags::FAST);
        let lists_commands = self.parent().unwrap_or(self.name) == "command";
        add(self.group == Group::Connection || of_clients || lists_commands, "@connection");
        add(self.flags.has(Flags::PUBSUB), "@pubsub");
        add(
            self.flags.has(Flags::BLOCKING) || matches!(self.name, "wait" | "waitaof"),
            "@blocking",
        );
        add(self.group == Group::Transactions, "@transaction");
        add(self.group == Group::Scripting, "@scripting");
        categories
    }
}
