//! The memcached client: `get` and `set` of the text protocol, with the keys and values of the Redis
//! client.

use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::time::Duration;

use super::redis::{KeyPicker, KeyPrefix, Sizes, Values};
use super::{Client, Completed, ProtocolError, Verdict, Weighted};
use crate::interrupt::Interrupt;
use crate::script::ScriptError;
use crate::socket::BlockingSocket;
use crate::target::Target;

/// Maximum length of a reply line. A key has at most 250 bytes.
const MAX_LINE_BYTES: usize = 1024;
const FILL_TIMEOUT: Duration = Duration::from_secs(120);
const MALFORMED: ProtocolError = ProtocolError("not a memcached reply");

/// A memcached command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A `get` of the given number of random keys.
    Get(usize),
    Set,
}

impl Operation {
    /// Parses a Redis-style command template (`GET {key}`, `MGET {key} {other}...` or
    /// `SET {key} {value}`), so that the same command-line options can benchmark both Redis and
    /// memcached.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.to_ascii_lowercase();
        match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["set", "{key}", "{value}"] => Ok(Self::Set),
            ["get" | "mget", "{key}", ref others @ ..]
                if others.iter().all(|word| *word == "{other}") =>
            {
                Ok(Self::Get(1 + others.len()))
            }
            _ => {
                Err("memcached takes GET {key}, MGET {key} {other}... and SET {key} {value}".into())
            }
        }
    }

    /// The name of the operation in reports: the name of the equivalent Redis command.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Get(1) => "GET",
            Self::Get(_) => "MGET",
            Self::Set => "SET",
        }
    }
}

/// The command mix, keys and value sizes of a memcached benchmark.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) operations: Weighted<Operation>,
    pub(crate) keys: KeyPicker,
    pub(crate) prefix: KeyPrefix,
    pub(crate) sizes: Sizes,
    /// Number of keys to preload before the benchmark: either 0 or the size of the whole key space.
    pub(crate) fill: u64,
}

impl Workload {
    /// Preloads the memcached server with the workload's first `self.fill` keys.
    pub(crate) fn fill(&self, target: &Target, seed: u64, interrupt: &Interrupt) -> io::Result<()> {
        let unix_socket = target.unix_socket.as_deref();
        let mut stream =
            BlockingSocket::connect(target.address, unix_socket, FILL_TIMEOUT, interrupt)?;
        let (mut client, mut request) = (Memcached::new(self.clone(), seed), Vec::new());
        let mut writer = BufWriter::new(&mut stream);
        for key in 0..self.fill {
            request.clear();
            client.write_set(key, " noreply", &mut request);
            writer.write_all(&request)?;
        }
        writer.write_all(b"version\r\n")?;
        writer.flush()?;
        drop(writer);
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        if !line.starts_with("VERSION") {
            return Err(io::Error::other(format!("the server answered {:?}", line.trim_end())));
        }
        Ok(())
    }
}

/// The memcached client of one load thread.
pub(crate) struct Memcached {
    work: Workload,
    values: Values,
    rng: fastrand::Rng,
}

/// Position within the reply that a connection is reading.
#[derive(Default)]
pub(crate) struct ReplyParser {
    line: Vec<u8>,
    /// Unread bytes of the current value, including its line ending.
    value_bytes: usize,
    hits: usize,
}

impl Memcached {
    pub(crate) fn new(work: Workload, seed: u64) -> Self {
        Self { values: Values::new(&work.sizes), work, rng: fastrand::Rng::with_seed(seed) }
    }

    fn write_set(&mut self, key: u64, options: &str, out: &mut Vec<u8>) {
        let len = self.work.sizes.pick(&mut self.rng);
        out.extend_from_slice(b"set ");
        self.work.prefix.write_name(key, out);
        // Writing to a vector cannot fail.
        let _ = write!(out, " 0 0 {len}{options}\r\n");
        out.extend_from_slice(self.values.value(key, len));
        out.extend_from_slice(b"\r\n");
    }

    /// Checks a memcached reply by its last line.
    fn check(&self, operation: Operation, line: &str, hits: usize) -> Verdict {
        match (operation, line) {
            (Operation::Set, "STORED") => Verdict::Right,
            (Operation::Get(keys), "END") if hits == keys => Verdict::Right,
            (Operation::Get(_), "END") if self.work.fill == 0 => Verdict::Missing,
            (Operation::Get(_), "END") => Verdict::Wrong("a key that was set is missing".into()),
            _ => Verdict::Wrong(format!("error {}", line.split(' ').next().unwrap_or_default())),
        }
    }
}

impl Client for Memcached {
    /// The index of the operation in the workload.
    type InFlight = usize;
    type Reader = ReplyParser;

    fn write_handshake(&self, _out: &mut Vec<u8>) -> Vec<usize> {
        Vec::new()
    }

    fn ask(
        &mut self,
        _: &mut ReplyParser,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<usize>,
    ) -> Result<(), ScriptError> {
        let index = self.work.operations.pick_index(&mut self.rng);
        if let Operation::Get(keys) = *self.work.operations.get(index) {
            out.extend_from_slice(b"get");
            for _ in 0..keys {
                out.push(b' ');
                self.work.prefix.write_name(self.work.keys.pick(&mut self.rng), out);
            }
            out.extend_from_slice(b"\r\n");
        } else {
            let key = self.work.keys.pick(&mut self.rng);
            self.write_set(key, "", out);
        }
        in_flight.push(index);
        Ok(())
    }

    fn request_index(index: usize) -> Option<usize> {
        Some(index)
    }

    fn read(
        &mut self,
        reader: &mut ReplyParser,
        oldest: Option<usize>,
        bytes: &[u8],
        _out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        let operation = *self.work.operations.get(oldest.ok_or(ProtocolError::UNSOLICITED)?);
        let mut used = 0;
        loop {
            let skipped = reader.value_bytes.min(bytes.len() - used);
            reader.value_bytes -= skipped;
            used += skipped;
            let rest = &bytes[used..];
            let end = rest.iter().position(|byte| *byte == b'\n');
            let taken = end.map_or(rest.len(), |end| end + 1);
            if reader.line.len() + taken > MAX_LINE_BYTES {
                return Err(MALFORMED);
            }
            reader.line.extend_from_slice(&rest[..taken]);
            used += taken;
            if end.is_none() {
                return Ok((used, None));
            }
            let line = std::str::from_utf8(&reader.line).map_err(|_| MALFORMED)?.trim_end();
            if let Some(fields) = line.strip_prefix("VALUE ") {
                let len = fields.split(' ').nth(2).and_then(|len| len.parse::<u32>().ok());
                reader.value_bytes = len.ok_or(MALFORMED)? as usize + 2;
                reader.hits += 1;
                reader.line.clear();
            } else if line.starts_with("HTTP/") {
                return Err(MALFORMED);
            } else {
                let verdict = self.check(operation, line, std::mem::take(&mut reader.hits));
                reader.line.clear();
                return Ok((used, Some(verdict.into())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::redis::Popularity;
    use super::*;

    fn client(command: &str, fill: u64) -> Memcached {
        let operations = Weighted::only(Operation::parse(command).unwrap());
        let (keys, sizes) = (KeyPicker::new(1, Popularity::Uniform), Sizes::of(2));
        Memcached::new(Workload { operations, keys, prefix: KeyPrefix::default(), sizes, fill }, 1)
    }

    #[test]
    fn requests_are_encoded() {
        for (command, expected) in [
            ("MGET {key} {other}", "get key:000000000000 key:000000000000\r\n"),
            ("SET {key} {value}", "set key:000000000000 0 0 2\r\n00\r\n"),
        ] {
            let mut out = Vec::new();
            client(command, 0).ask(&mut ReplyParser::default(), &mut out, &mut Vec::new()).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
        assert!(Operation::parse("INCR {counter}").is_err());
    }

    #[test]
    fn replies_are_checked_however_they_are_split() {
        let hit = "VALUE k 0 5\r\nEND\r\n\r\n";
        let wrong = |text: &str| Verdict::Wrong(text.into());
        for (operation, fill, reply, expected) in [
            (Operation::Get(2), 1, format!("{hit}{hit}END\r\n"), Verdict::Right),
            (Operation::Get(2), 0, format!("{hit}END\r\n"), Verdict::Missing),
            (Operation::Get(1), 1, "END\r\n".into(), wrong("a key that was set is missing")),
            (Operation::Set, 0, "STORED\r\n".into(), Verdict::Right),
            (Operation::Set, 0, "SERVER_ERROR too large\r\n".into(), wrong("error SERVER_ERROR")),
        ] {
            for chunk in 1..=reply.len() {
                let (mut client, mut reader) = (client("GET {key}", fill), ReplyParser::default());
                client.work.operations = Weighted::only(operation);
                let verdicts = reply.as_bytes().chunks(chunk).filter_map(|bytes| {
                    let read = client.read(&mut reader, Some(0), bytes, &mut Vec::new());
                    let (used, completed) = read.unwrap();
                    assert_eq!(used, bytes.len());
                    completed.map(|completed| completed.verdict)
                });
                assert_eq!(verdicts.collect::<Vec<_>>(), std::slice::from_ref(&expected));
            }
        }
    }
}
