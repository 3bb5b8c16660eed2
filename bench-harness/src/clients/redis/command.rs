//! Command templates: pre-encoded RESP with placeholders for the key number and the value.

use shards::ids::SlotId;
use shards::slot::slot_of;

use super::{Sizes, resp, split_words};

/// Number of digits in a key's number, which follows its prefix.
pub(super) const DIGITS: usize = 12;
/// Maximum length of `--key-prefix`, which keeps keys within memcached's 250 bytes.
const MAX_PREFIX_BYTES: usize = 200;
const COUNTER_PREFIX: &str = "num:";
const PLACEHOLDERS: [&str; 4] = ["{key}", "{other}", "{counter}", "{value}"];

/// The text before the number in the names of keys and counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyPrefix {
    keys: String,
    counters: String,
}

impl Default for KeyPrefix {
    fn default() -> Self {
        Self { keys: "key:".into(), counters: COUNTER_PREFIX.into() }
    }
}

impl KeyPrefix {
    /// Parses `--key-prefix`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_PREFIX_BYTES || text.contains(|c: char| c == ' ' || c.is_control()) {
            return Err(format!(
                "--key-prefix: expected at most {MAX_PREFIX_BYTES} bytes without blanks"
            ));
        }
        Ok(Self { keys: text.into(), counters: format!("{text}{COUNTER_PREFIX}") })
    }

    /// Appends the name that `{key}` expands to for `number`.
    pub(crate) fn write_name(&self, number: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.keys.as_bytes());
        out.extend_from_slice(&digits(number));
    }

    /// Returns the name that `{key}` expands to for `number`.
    pub(super) fn name(&self, number: u64) -> Vec<u8> {
        [self.keys.as_bytes(), &digits(number)].concat()
    }
}

/// A pre-encoded command with placeholders.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    /// The command name in upper case.
    pub(crate) name: String,
    pub(super) pieces: Vec<Piece>,
    pub(super) expects: Expects,
    first_key: FirstKey,
}

/// The key that decides which node of a cluster gets a command.
#[derive(Clone, Debug)]
enum FirstKey {
    /// A generated key: this prefix followed by the number that is drawn at random for each
    /// request.
    Numbered(String),
    /// A literal key in the given slot.
    Literal(SlotId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Bytes(Vec<u8>),
    KeyDigits,
    /// Placeholder for the number of a second, independently chosen random key.
    OtherKeyDigits,
    Value,
}

/// The replies that count as correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expects {
    /// Expects a bulk string or null.
    Value,
    /// Expects exactly the given simple string.
    Simple(&'static str),
    Integer,
    /// Expects any reply except an error.
    Any,
}

impl Command {
    /// Parses a template such as `SET {key} {value}`. Words are quoted as in `redis-cli`.
    pub(crate) fn parse(text: &str, prefix: &KeyPrefix) -> Result<Self, String> {
        let words = split_words(text)?;
        let Some(name) = words.first() else { return Err("expected a command".into()) };
        let name = String::from_utf8_lossy(name).to_ascii_uppercase();
        let expects = match (name.as_str(), words.len()) {
            ("GET", 2) => Expects::Value,
            ("SET", 3) => Expects::Simple("OK"),
            ("PING", 1) => Expects::Simple("PONG"),
            ("INCR" | "DECR" | "DEL" | "EXISTS" | "STRLEN", _) => Expects::Integer,
            _ => Expects::Any,
        };
        let mut pieces = Pieces::default();
        resp::head(&mut pieces.bytes, b'*', words.len());
        words.iter().try_for_each(|word| pieces.word(word, prefix))?;
        let is_script = ["EVAL", "FCALL"].iter().any(|s| name.starts_with(s));
        let first_key = match words.get(if is_script { 3 } else { 1 }).map(Vec::as_slice) {
            // Commands without a key are spread over the nodes like the keys.
            None | Some(b"{key}") => FirstKey::Numbered(prefix.keys.clone()),
            Some(b"{counter}") => FirstKey::Numbered(prefix.counters.clone()),
            Some(literal) => FirstKey::Literal(slot_of(literal)),
        };
        Ok(Self { name, pieces: pieces.finish(), expects, first_key })
    }

    /// The cluster slot of this command when it is sent with key number `key`.
    pub(super) fn slot(&self, key: u64) -> SlotId {
        match &self.first_key {
            FirstKey::Literal(slot) => *slot,
            FirstKey::Numbered(prefix) => {
                let mut buffer = [0; MAX_PREFIX_BYTES + COUNTER_PREFIX.len() + DIGITS];
                let name = &mut buffer[..prefix.len() + DIGITS];
                name[..prefix.len()].copy_from_slice(prefix.as_bytes());
                name[prefix.len()..].copy_from_slice(&digits(key));
                slot_of(name)
            }
        }
    }
}

/// Builder of a template that merges adjacent literal bytes.
#[derive(Default)]
struct Pieces {
    done: Vec<Piece>,
    bytes: Vec<u8>,
}

impl Pieces {
    fn word(&mut self, bytes: &[u8], prefix: &KeyPrefix) -> Result<(), String> {
        let word = String::from_utf8_lossy(bytes);
        let prefix = match &*word {
            "{key}" | "{other}" => &prefix.keys,
            "{counter}" => &prefix.counters, // separate keys, so that their values stay numeric
            "{value}" => {
                self.put(Piece::Value);
                return Ok(());
            }
            _ if PLACEHOLDERS.iter().any(|placeholder| word.contains(placeholder)) => {
                return Err(format!(
                    "'{word}': expected {{key}}, {{other}}, {{counter}} or {{value}} as a word of its own; --key-prefix changes the names of keys"
                ));
            }
            _ => {
                resp::bulk(&mut self.bytes, bytes);
                return Ok(());
            }
        };
        resp::head(&mut self.bytes, b'$', prefix.len() + DIGITS);
        self.bytes.extend_from_slice(prefix.as_bytes());
        self.put(if word == "{other}" { Piece::OtherKeyDigits } else { Piece::KeyDigits });
        self.bytes.extend_from_slice(b"\r\n");
        Ok(())
    }

    fn put(&mut self, piece: Piece) {
        if !self.bytes.is_empty() {
            self.done.push(Piece::Bytes(std::mem::take(&mut self.bytes)));
        }
        self.done.push(piece);
    }

    fn finish(mut self) -> Vec<Piece> {
        if !self.bytes.is_empty() {
            self.done.push(Piece::Bytes(self.bytes));
        }
        self.done
    }
}

pub(super) fn digits(mut number: u64) -> [u8; DIGITS] {
    let mut digits = [b'0'; DIGITS];
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    digits
}

/// Generates the values to store. Each starts with the numeric suffix of its key, so that reads can
/// be verified, and is padded with filler bytes.
#[derive(Clone, Debug)]
pub(crate) struct Values(Vec<u8>);

impl Values {
    pub(crate) fn new(sizes: &Sizes) -> Self {
        Self(vec![b'v'; sizes.longest()])
    }

    pub(crate) fn value(&mut self, key: u64, len: usize) -> &[u8] {
        let named = len.min(DIGITS);
        self.0[..named].copy_from_slice(&digits(key)[..named]);
        &self.0[..len]
    }
}
