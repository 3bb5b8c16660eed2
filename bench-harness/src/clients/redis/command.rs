//! Command templates: pre-encoded RESP with placeholders for the key number and the value.

use shards::ids::SlotId;
use shards::slot::slot_of;

use super::Sizes;
use super::resp;

/// Number of digits in a key's number, which follows a four-byte prefix.
pub(super) const DIGITS: usize = 12;

/// A pre-encoded command with placeholders.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(super) pieces: Vec<Piece>,
    pub(super) expects: Expects,
    first_key: FirstKey,
}

/// The key that decides which node of a cluster gets a command.
#[derive(Clone, Copy, Debug)]
enum FirstKey {
    /// A key made of the given prefix and the request's key number.
    Numbered(&'static [u8; 4]),
    /// A literal key in the given slot.
    Literal(SlotId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Bytes(Vec<u8>),
    KeyDigits,
    /// The digits of another random key.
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
    /// Parses a template such as `SET {key} {value}`. Words are separated by whitespace, without
    /// quoting.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text.split_ascii_whitespace().collect();
        let Some(name) = words.first() else { return Err("expected a command".into()) };
        let expects = match (name.to_ascii_uppercase().as_str(), words.len()) {
            ("GET", 2) => Expects::Value,
            ("SET", 3) => Expects::Simple("OK"),
            ("PING", 1) => Expects::Simple("PONG"),
            ("INCR" | "DECR" | "DEL" | "EXISTS" | "STRLEN", _) => Expects::Integer,
            _ => Expects::Any,
        };
        let mut pieces = Pieces::default();
        resp::head(&mut pieces.bytes, b'*', words.len());
        words.iter().try_for_each(|word| pieces.word(word))?;
        let is_script = ["EVAL", "FCALL"].iter().any(|s| name.to_ascii_uppercase().starts_with(s));
        let first_key = match words.get(if is_script { 3 } else { 1 }).copied() {
            // Commands without a key are spread over the nodes like the keys.
            None | Some("{key}") => FirstKey::Numbered(b"key:"),
            Some("{counter}") => FirstKey::Numbered(b"num:"),
            Some(literal) => FirstKey::Literal(slot_of(literal.as_bytes())),
        };
        Ok(Self { pieces: pieces.finish(), expects, first_key })
    }

    /// The cluster slot of this command when it is sent with key number `key`.
    pub(super) fn slot(&self, key: u64) -> SlotId {
        match self.first_key {
            FirstKey::Literal(slot) => slot,
            FirstKey::Numbered(prefix) => {
                let mut name = key_name(key);
                name[..4].copy_from_slice(prefix);
                slot_of(&name)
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
    fn word(&mut self, word: &str) -> Result<(), String> {
        let prefix = match word {
            "{key}" | "{other}" => b"key:",
            "{counter}" => b"num:", // separate keys, so that their values stay numeric
            "{value}" => {
                self.put(Piece::Value);
                return Ok(());
            }
            _ if word.contains(['{', '}']) => {
                return Err(format!(
                    "'{word}': expected {{key}}, {{other}}, {{counter}} or {{value}} as a word of its own"
                ));
            }
            _ => {
                resp::bulk(&mut self.bytes, word.as_bytes());
                return Ok(());
            }
        };
        resp::head(&mut self.bytes, b'$', prefix.len() + DIGITS);
        self.bytes.extend_from_slice(prefix);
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

/// The key name that `{key}` expands to for `number`.
pub(crate) fn key_name(number: u64) -> [u8; 4 + DIGITS] {
    let mut name = *b"key:000000000000";
    name[4..].copy_from_slice(&digits(number));
    name
}

pub(super) fn digits(mut number: u64) -> [u8; DIGITS] {
    let mut digits = [b'0'; DIGITS];
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    digits
}

/// Generates values that start with their key's number, followed by filler.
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
