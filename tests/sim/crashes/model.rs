//! The sequential model of the cache: a few strings and a list, and the commands that read and change them.

use std::fmt;
use std::rc::Rc;

use crate::resp::Value;

/// The number of strings.
pub const KEYS: usize = 8;
/// The key of the list. Its value is the concatenation of its elements.
pub const LIST: Key = KEYS;
pub const ELEMENT_BYTES: usize = 8;
/// The first byte of the strings that are set with a TTL. It stays with them just as the TTL does.
pub const VOLATILE: u8 = b'~';
/// The base of the polynomial hash. It is odd, so no byte drops out.
const BASE: u64 = 0x9E37_79B9_7F4A_7C15;

/// The index of a key.
pub type Key = usize;
/// The values of all keys.
pub type State = [Option<Digest>; KEYS + 1];

/// Stands for a string. The digest of a concatenation follows from those of its parts.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Digest {
    hash: u64,
    len: u32,
    /// Whether the key has a TTL, and so may expire or be evicted at any time.
    pub is_volatile: bool,
}

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        let add = |hash: u64, byte: &u8| hash.wrapping_mul(BASE).wrapping_add(u64::from(*byte));
        let is_volatile = bytes.first() == Some(&VOLATILE);
        Self { hash: bytes.iter().fold(0, add), len: bytes.len() as u32, is_volatile }
    }

    fn followed_by(self, next: Self) -> Self {
        let hash = self.hash.wrapping_mul(BASE.wrapping_pow(next.len)).wrapping_add(next.hash);
        Self { hash, len: self.len + next.len, ..self }
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}/{}{}", self.hash >> 48, self.len, if self.is_volatile { "~" } else { "" })
    }
}

/// A string that a command writes.
#[derive(Clone)]
pub struct Text {
    pub bytes: Rc<[u8]>,
    digest: Digest,
}

impl Text {
    pub fn new(bytes: &[u8]) -> Self {
        Self { bytes: bytes.into(), digest: Digest::of(bytes) }
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.digest.fmt(f)
    }
}

/// How a script reaches its keys, which decides where it runs and what it locks.
#[derive(Clone, Copy, Debug)]
pub enum ScriptKind {
    Declared,
    /// Takes several turns between its writes.
    Slow,
    /// Gets the names of its keys as plain arguments.
    Undeclared,
}

/// An operation that must be atomic.
#[derive(Clone, Debug)]
pub enum Command {
    Get(Key),
    Mget(Vec<Key>),
    Exists(Vec<Key>),
    DbSize,
    ReadList,
    Set(Key, Text),
    Append(Key, Text),
    /// RPUSH. Unlike the records of strings, its record shows when recovery applies it twice.
    Push(Text),
    /// A blocking pop of all elements, which also waits for this key's neighbour, an empty list.
    Drain(Key),
    Mset(Vec<(Key, Text)>),
    MsetNx(Vec<(Key, Text)>),
    Del(Vec<Key>),
    Rename(Key, Key),
    Copy(Key, Key),
    FlushDb,
    /// Returns the first key's value, replaces it with the text, and appends the text to the second key.
    Script(ScriptKind, Key, Key, Text),
    Transaction(Vec<Command>),
    /// A transaction after WATCH of a key that never changes, so that it takes locks.
    Watched(Vec<Command>),
    /// Stands for a command that was rejected for lack of memory.
    Rejected,
    /// Replies 1 if a restart may turn the keys into these. More of them may expire meanwhile.
    Recovered(Box<State>),
}

/// A reply, with digests in place of strings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Status(String),
    Int(i64),
    Value(Option<Digest>),
    Array(Vec<Reply>),
}

impl From<&Value> for Reply {
    fn from(value: &Value) -> Self {
        match value {
            Value::Simple(_) | Value::Error(_) => Self::Status(value.text()),
            Value::Int(n) => Self::Int(*n),
            Value::Bulk(bytes) => Self::Value(Some(Digest::of(bytes))),
            Value::NullBulk | Value::NullArray => Self::Value(None),
            Value::Array(items) => Self::Array(items.iter().map(Self::from).collect()),
            other => Self::Status(format!("{other:?}")),
        }
    }
}

impl Reply {
    /// The state that a reply to [`Command::read_all`] shows. An empty list does not exist.
    pub fn state(&self) -> State {
        let mut values = self.values().into_iter();
        std::array::from_fn(|_| values.next().flatten().filter(|value| value.len > 0))
    }

    /// Reduces the reply to [`Command::Drain`] to the concatenation of its elements.
    pub fn drained(self) -> Self {
        match &self {
            Self::Array(items) => {
                Self::Value(items[1].values().into_iter().flatten().reduce(Digest::followed_by))
            }
            _ => self,
        }
    }

    fn values(&self) -> Vec<Option<Digest>> {
        match self {
            Self::Array(items) => items.iter().flat_map(Self::values).collect(),
            Self::Value(value) => vec![*value],
            Self::Status(_) | Self::Int(_) => Vec::new(),
        }
    }
}

impl Command {
    pub fn read_all() -> Self {
        Self::Transaction(vec![Self::Mget((0..KEYS).collect()), Self::ReadList])
    }

    /// Whether the command changes nothing.
    pub fn is_read(&self) -> bool {
        match self {
            Self::Get(_) | Self::Mget(_) | Self::Exists(_) | Self::DbSize | Self::ReadList => true,
            Self::Rejected | Self::Recovered(_) => true,
            Self::Transaction(commands) | Self::Watched(commands) => {
                commands.iter().all(Self::is_read)
            }
            _ => false,
        }
    }

    pub fn apply(&self, state: &mut State) -> Reply {
        let ok = || Reply::Status("OK".into());
        let count = |count: usize| Reply::Int(count as i64);
        match self {
            Self::Get(key) => Reply::Value(state[*key]),
            Self::Mget(keys) => {
                Reply::Array(keys.iter().map(|key| Reply::Value(state[*key])).collect())
            }
            Self::Exists(keys) => count(keys.iter().filter_map(|key| state[*key]).count()),
            Self::Rejected => count(0),
            Self::Recovered(recovered) => {
                let fits = |(old, new): (&Option<Digest>, &Option<Digest>)| {
                    old == new || new.is_none() && old.is_some_and(|old| old.is_volatile)
                };
                count(state.iter().zip(&**recovered).all(fits).into())
            }
            Self::DbSize => count(state.iter().flatten().count()),
            Self::ReadList => Reply::Value(Some(state[LIST].unwrap_or_default())),
            Self::Push(text) => count(append(&mut state[LIST], text).len as usize / ELEMENT_BYTES),
            Self::Drain(_) => Reply::Value(state[LIST].take()),
            Self::Set(key, text) => {
                state[*key] = Some(text.digest);
                ok()
            }
            Self::Append(key, text) => Reply::Int(append(&mut state[*key], text).len.into()),
            Self::MsetNx(pairs) if pairs.iter().any(|(key, _)| state[*key].is_some()) => count(0),
            Self::Mset(pairs) | Self::MsetNx(pairs) => {
                pairs.iter().for_each(|(key, text)| state[*key] = Some(text.digest));
                if matches!(self, Self::Mset(_)) { ok() } else { count(1) }
            }
            Self::Del(keys) => count(keys.iter().filter_map(|key| state[*key].take()).count()),
            Self::Rename(from, _) if state[*from].is_none() => {
                Reply::Status("ERR no such key".into())
            }
            Self::Rename(from, to) => {
                state[*to] = state[*from].take();
                ok()
            }
            Self::Copy(from, to) => {
                state[*to] = state[*from].or(state[*to]);
                count(state[*from].iter().count())
            }
            Self::FlushDb => {
                *state = State::default();
                ok()
            }
            Self::Script(_, first, second, text) => {
                let old = state[*first].replace(text.digest);
                append(&mut state[*second], text);
                Reply::Value(old)
            }
            Self::Transaction(commands) | Self::Watched(commands) => {
                Reply::Array(commands.iter().map(|command| command.apply(state)).collect())
            }
        }
    }
}

fn append(value: &mut Option<Digest>, text: &Text) -> Digest {
    *value.insert(value.unwrap_or_default().followed_by(text.digest))
}
