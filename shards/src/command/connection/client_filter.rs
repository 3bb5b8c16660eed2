//! The filters of CLIENT LIST and CLIENT KILL, as in Valkey 9.
//!
//! A client must match all filters. A repeated filter replaces the earlier one, except that the
//! values of ID and NOT-ID accumulate.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

use store::number;

use crate::command::{CommandError, ConnStats, Context, Shard};
use crate::session::Session;
use crate::time::Now;
use crate::tracking::{Tracker, TrackingMode};

/// The letters that Valkey allows in the `flags` field of CLIENT LIST, a superset of Corelane's.
const FLAGS: &[u8] = b"ABEIMNOPRSTUbcdeirtux";
/// Valid letters of the `capa` field in CLIENT LIST.
const CAPABILITIES: &[u8] = b"r";

/// The client types of the TYPE filter in CLIENT LIST and CLIENT KILL. No Corelane client has the
/// type `Replication`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Normal,
    PubSub,
    Replication,
}

impl Kind {
    fn named(word: &[u8]) -> Result<Self, CommandError> {
        match word.to_ascii_lowercase().as_slice() {
            b"normal" => Ok(Self::Normal),
            b"pubsub" => Ok(Self::PubSub),
            b"master" | b"primary" | b"replica" | b"slave" => Ok(Self::Replication),
            _ => {
                let displayed = String::from_utf8_lossy(word);
                Err(CommandError::Other(format!("ERR Unknown client type '{displayed}'")))
            }
        }
    }

    fn of(session: &Session) -> Self {
        if session.is_subscriber() { Self::PubSub } else { Self::Normal }
    }
}

/// One filter condition, without its optional NOT- prefix.
#[derive(Clone, Debug)]
enum Condition<'a> {
    Kind(Kind),
    Peer(&'a [u8]),
    Local(&'a [u8]),
    Ip(&'a [u8]),
    User(&'a [u8]),
    Name(&'a [u8]),
    LibraryName(&'a [u8]),
    LibraryVersion(&'a [u8]),
    /// The client has all of these flags.
    Flags(&'a [u8]),
    Capabilities(&'a [u8]),
    Db(u8),
    /// The client has been connected for at least this many seconds.
    Older(u64),
    /// The client has been idle for at least this many seconds.
    Idle(u64),
}

impl Condition<'_> {
    fn holds(&self, shard: &Shard, session: &Session, stats: ConnStats, now: Now) -> bool {
        let is_address = |wanted: &[u8], address| {
            *wanted == *display_address(session.labels().unix_socket.as_deref(), address).as_bytes()
        };
        let has = |wanted: &[u8], value: &[u8]| !value.is_empty() && wanted == value;
        match *self {
            Self::Kind(kind) => Kind::of(session) == kind,
            Self::Peer(address) => is_address(address, session.peer),
            Self::Local(address) => is_address(address, session.local),
            Self::Ip(ip) => {
                session.peer.is_some_and(|peer| *ip == *peer.ip().to_string().as_bytes())
            }
            Self::User(name) => session.username() == name,
            Self::Name(name) => has(name, &session.labels().name),
            Self::LibraryName(name) => has(name, &session.labels().library_name),
            Self::LibraryVersion(version) => has(version, &session.labels().library_version),
            Self::Flags(wanted) => {
                let flags = flags(session, stats, shard.tracking.get(session.connection));
                wanted.iter().all(|flag| flags.as_bytes().contains(flag))
            }
            Self::Capabilities(wanted) => {
                let can = capabilities(session).as_bytes();
                wanted.iter().all(|capability| can.contains(capability))
            }
            Self::Db(db) => session.db.0 == db,
            Self::Older(seconds) => seconds_since(now, session.created) >= seconds,
            Self::Idle(seconds) => seconds_since(now, session.last_seen) >= seconds,
        }
    }

    /// Whether the filter `later`, given later in the same command, replaces this one.
    fn is_replaced_by(&self, later: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(later)
    }
}

/// The parsed filters of CLIENT LIST or CLIENT KILL.
#[derive(Default)]
pub(crate) struct ClientFilter<'a> {
    ids: Vec<u64>,
    not_ids: Vec<u64>,
    /// Each client filter condition with the result that it must have: `false` for negated filters
    /// such as NOT-ID.
    conditions: Vec<(bool, Condition<'a>)>,
    /// The value of SKIPME, if given.
    pub(crate) skip_me: Option<bool>,
}

impl<'a> ClientFilter<'a> {
    /// Matches the clients connected from `address`, including the caller.
    pub(crate) fn from_address(address: &'a [u8]) -> Self {
        let conditions = vec![(true, Condition::Peer(address))];
        Self { conditions, skip_me: Some(false), ..Self::default() }
    }

    /// Parses the filters, which start at the third argument.
    pub(crate) fn parse(c: &Context<'a>) -> Result<Self, CommandError> {
        let (mut filter, mut n) = (Self::default(), 2);
        while let Some(word) = c.args.get(n) {
            let Some(value) = c.args.get(n + 1) else { return Err(CommandError::Syntax) };
            let word = word.to_ascii_lowercase();
            let (wanted, name) = match word.strip_prefix(b"not-") {
                Some(name) => (false, name),
                None => (true, &word[..]),
            };
            n += 2;
            if name == b"id" {
                let ids = if wanted { &mut filter.ids } else { &mut filter.not_ids };
                ids.push(client_number(value)?);
                // More IDs may follow, up to the next keyword.
                while let Some(id) = c.args.get(n).filter(|id| number::integer(id).is_some()) {
                    ids.push(client_number(id)?);
                    n += 1;
                }
            } else if word == b"skipme" {
                filter.skip_me = Some(yes_or_no(value)?);
            } else {
                let condition = condition(c, name, value, wanted)?;
                let stays = |(other, earlier): &(bool, Condition<'_>)| {
                    *other != wanted || !earlier.is_replaced_by(&condition)
                };
                filter.conditions.retain(stays);
                filter.conditions.push((wanted, condition));
            }
        }
        Ok(filter)
    }

    /// Whether the client matches all filters.
    pub(crate) fn meets(
        &self,
        shard: &Shard,
        session: &Session,
        stats: ConnStats,
        now: Now,
    ) -> bool {
        (self.ids.is_empty() || self.ids.contains(&session.id.0))
            && !self.not_ids.contains(&session.id.0)
            && self
                .conditions
                .iter()
                .all(|(wanted, one)| one.holds(shard, session, stats, now) == *wanted)
    }
}

fn condition<'a>(
    c: &Context<'a>,
    name: &[u8],
    value: &'a [u8],
    wanted: bool,
) -> Result<Condition<'a>, CommandError> {
    let known = |letters: &[u8], kind: &str, not: &str| {
        if value.iter().all(|letter| letters.contains(letter)) {
            return Ok(value);
        }
        let displayed = String::from_utf8_lossy(value);
        let place = if wanted { "provided" } else { not };
        Err(CommandError::Other(format!(
            "ERR Unknown {kind} found in the {place} filter: {displayed}"
        )))
    };
    Ok(match name {
        b"type" => Condition::Kind(Kind::named(value)?),
        b"addr" => Condition::Peer(value),
        b"laddr" => Condition::Local(value),
        b"ip" => Condition::Ip(value),
        b"user" if c.shard.users.get(value).is_some() => Condition::User(value),
        b"user" => {
            let displayed = String::from_utf8_lossy(value);
            return Err(CommandError::Other(format!("ERR No such user '{displayed}'")));
        }
        b"name" => Condition::Name(value),
        b"lib-name" => Condition::LibraryName(value),
        b"lib-ver" => Condition::LibraryVersion(value),
        b"flags" => Condition::Flags(known(FLAGS, "flags", "NOT-FLAGS")?),
        b"capa" => Condition::Capabilities(known(CAPABILITIES, "capa", "NOT-CAPA")?),
        b"db" => Condition::Db(database(value, c.databases(), wanted)?),
        b"maxage" if wanted => Condition::Older(seconds(value, "maxage")?),
        b"idle" if wanted => Condition::Idle(seconds(value, "idle")?),
        _ => return Err(CommandError::Syntax),
    })
}

fn database(text: &[u8], databases: u8, wanted: bool) -> Result<u8, CommandError> {
    let name = if wanted { "DB" } else { "NOT-DB" };
    let number = number::integer(text).ok_or_else(|| {
        CommandError::Other(format!("ERR {name} is not an integer or out of range"))
    })?;
    u8::try_from(number).ok().filter(|db| *db < databases).ok_or_else(|| {
        let last = databases - 1;
        CommandError::Other(format!("ERR {name} number should be between 0 and {last}"))
    })
}

fn seconds(text: &[u8], name: &str) -> Result<u64, CommandError> {
    match number::integer(text) {
        None => Err(CommandError::Other(format!("ERR {name} is not an integer or out of range"))),
        Some(n) if n <= 0 => {
            Err(CommandError::Other(format!("ERR {name} should be greater than 0")))
        }
        Some(n) => Ok(n as u64),
    }
}

/// Parses a client ID.
pub(crate) fn client_number(text: &[u8]) -> Result<u64, CommandError> {
    match number::integer(text) {
        None => Err(CommandError::Syntax),
        Some(id) if id <= 0 => Err(CommandError::Text("ERR client-id should be greater than 0")),
        Some(id) => Ok(id as u64),
    }
}

fn yes_or_no(word: &[u8]) -> Result<bool, CommandError> {
    if word.eq_ignore_ascii_case(b"yes") {
        Ok(true)
    } else if word.eq_ignore_ascii_case(b"no") {
        Ok(false)
    } else {
        Err(CommandError::Syntax)
    }
}

/// An address as CLIENT LIST shows it.
pub(crate) fn display_address(socket: Option<&str>, address: Option<SocketAddr>) -> String {
    let without_ip = || format!("{}:0", socket.unwrap_or("?"));
    address.map_or_else(without_ip, |address| address.to_string())
}

pub(crate) fn seconds_since(now: Now, then: Now) -> u64 {
    now.mono.since(then.mono).0 / 1_000_000_000
}

/// The client's `capa` field in CLIENT LIST.
pub(crate) fn capabilities(session: &Session) -> &'static str {
    if session.follows_redirects { "r" } else { "" }
}

/// The client's `flags` field in CLIENT LIST.
pub(crate) fn flags(session: &Session, stats: ConnStats, tracker: Option<&Tracker>) -> String {
    let flags = [
        (session.is_monitor, 'O'),
        (session.readonly, 'r'),
        (session.is_subscriber(), 'P'),
        (session.transaction.is_some(), 'x'),
        (stats.blocked, 'b'),
        (tracker.is_some(), 't'),
        (tracker.is_some_and(|tracker| tracker.is_redirect_broken), 'R'),
        (tracker.is_some_and(|tracker| tracker.mode == TrackingMode::Broadcast), 'B'),
        (session.labels().unix_socket.is_some(), 'U'),
        (session.no_evict, 'e'),
        (session.no_touch, 'T'),
    ];
    let displayed: String = flags.into_iter().filter(|(on, _)| *on).map(|(_, flag)| flag).collect();
    if displayed.is_empty() { "N".into() } else { displayed }
}
