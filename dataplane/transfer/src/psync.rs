//! The replication link of Redis and Valkey, as a replica sees it: an RDB file, and then commands.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::address::Address;
use super::connection::{SILENCE_TIMEOUT, connect_tcp};
use crate::restore::words::Words;

/// Length of the random delimiter that ends the RDB data in Redis' diskless replication.
const EOF_MARK_BYTES: usize = 40;
/// Maximum line length, which exceeds any line of the replication protocol.
const MAX_LINE_BYTES: u64 = 4_096;
/// Interval of the newlines that keep the source's `repl-timeout` from expiring during the copy.
const NEWLINE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(super) enum PsyncError {
    #[error("--follow works only over plain TCP; use a tunnel such as stunnel for TLS")]
    NotTcp,
    #[error(
        "the source rejects {0}: {1}. Hosted services often forbid replication; import without --follow"
    )]
    Rejected(&'static str, String),
    #[error(
        "the source has closed the link; see its log, and its client-output-buffer-limit for replicas"
    )]
    Closed,
    #[error("the source does not speak the replication protocol of Redis")]
    Protocol,
    #[error("the replication link has been silent for {} s", SILENCE_TIMEOUT.as_secs())]
    Timeout,
    #[error("the source is a replica without a link to its primary, so it may lack writes")]
    PrimaryDown,
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for PsyncError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::WouldBlock { Self::Timeout } else { Self::Io(error) }
    }
}

/// A reader of the RDB file of a full synchronisation. While it is read, it sends newlines as
/// keepalives to the source, as a loading replica does.
struct SnapshotReader<'a> {
    input: &'a mut BufReader<TcpStream>,
    last_newline: Instant,
    /// Number of `read` calls so far. The clock is checked only on some of them, because most reads
    /// are tiny.
    reads: u32,
}

impl Read for SnapshotReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reads = self.reads.wrapping_add(1);
        if self.reads.is_multiple_of(64) && self.last_newline.elapsed() >= NEWLINE_INTERVAL {
            self.last_newline = Instant::now();
            self.input.get_mut().write_all(b"\n")?;
        }
        self.input.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::Error::other(PsyncError::Timeout),
            _ => error,
        })
    }
}

pub(super) struct Link {
    input: BufReader<TcpStream>,
    /// The source's replication offset after the last command that was read.
    pub(super) offset: u64,
    has_eof_mark: bool,
}

impl Link {
    /// Asks for a full synchronisation. Returns the link and the length of the RDB file, 0 if it is unknown.
    pub(super) fn open(address: &Address) -> Result<(Self, u64), PsyncError> {
        let (host, port) = address.tcp().ok_or(PsyncError::NotTcp)?;
        let stream = connect_tcp(host, port)?;
        let mut link = Self {
            input: BufReader::with_capacity(1 << 20, stream),
            offset: 0,
            has_eof_mark: false,
        };
        let credentials = address.credentials();
        if !credentials.is_empty() {
            link.request("AUTH", &credentials)?;
        }
        // Older servers reject these. Valkey sends expiry times of hash fields only to version 9.
        for option in [["capa", "eof"], ["version", "9.0.0"]] {
            link.send("REPLCONF", &option)?;
            link.line()?;
        }
        let reply = link.request("PSYNC", &["?", "-1"])?;
        let offset = reply.strip_prefix("+FULLRESYNC ").and_then(|rest| rest.split(' ').nth(1));
        link.offset = offset.and_then(|offset| offset.parse().ok()).ok_or(PsyncError::Protocol)?;
        let head = link.reply("PSYNC")?;
        link.has_eof_mark = head.starts_with("$EOF:");
        let len = head.strip_prefix('$').ok_or(PsyncError::Protocol)?.parse().unwrap_or(0);
        Ok((link, len))
    }

    /// Returns a reader of the RDB file. The caller must read all of it, and then call
    /// [`Link::end_file`].
    pub(super) fn file(&mut self) -> impl Read {
        SnapshotReader { input: &mut self.input, last_newline: Instant::now(), reads: 0 }
    }

    /// Finishes the RDB transfer with an acknowledgement, since the source sends commands only
    /// after the first one.
    pub(super) fn end_file(&mut self) -> Result<(), PsyncError> {
        if self.has_eof_mark {
            self.input.read_exact(&mut [0; EOF_MARK_BYTES])?;
        }
        self.acknowledge()
    }

    /// Tells the source that all commands so far have been applied.
    pub(super) fn acknowledge(&mut self) -> Result<(), PsyncError> {
        self.send("REPLCONF", &["ACK", &self.offset.to_string()])
    }

    fn send(&mut self, name: &str, args: &[&str]) -> Result<(), PsyncError> {
        Ok(self.input.get_mut().write_all(&redis::cmd(name).arg(args).get_packed_command())?)
    }

    fn request(&mut self, name: &'static str, args: &[&str]) -> Result<String, PsyncError> {
        self.send(name, args)?;
        self.reply(name)
    }

    /// Reads the next non-empty line. The source sends empty lines as keepalives while it writes
    /// its RDB file.
    fn reply(&mut self, name: &'static str) -> Result<String, PsyncError> {
        loop {
            match self.line()?.0 {
                line if line.is_empty() => {}
                line if line.starts_with('-') => {
                    return Err(PsyncError::Rejected(name, line[1..].into()));
                }
                line => return Ok(line),
            }
        }
    }

    /// Reads a line. Returns it without the terminator, and its length with it.
    fn line(&mut self) -> Result<(String, u64), PsyncError> {
        let mut line = Vec::new();
        match self.input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? as u64 {
            MAX_LINE_BYTES => Err(PsyncError::Protocol),
            _ if !line.ends_with(b"\n") => Err(PsyncError::Closed),
            len => Ok((String::from_utf8_lossy(line.trim_ascii_end()).into_owned(), len)),
        }
    }

    fn number(&mut self, prefix: char) -> Result<u64, PsyncError> {
        let (line, len) = self.line()?;
        self.offset += len;
        line.strip_prefix(prefix).and_then(|number| number.parse().ok()).ok_or(PsyncError::Protocol)
    }

    /// Waits up to `timeout` for a command to start arriving, and returns whether one did.
    pub(super) fn has_command(&mut self, timeout: Duration) -> Result<bool, PsyncError> {
        if !self.input.buffer().is_empty() || timeout.is_zero() {
            return Ok(!self.input.buffer().is_empty());
        }
        self.input.get_ref().set_read_timeout(Some(timeout))?;
        let filled = self.input.fill_buf().map(<[u8]>::len);
        self.input.get_ref().set_read_timeout(Some(SILENCE_TIMEOUT))?;
        match filled {
            Ok(0) => Err(PsyncError::Closed),
            Ok(_) => Ok(true),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads one command from the replication stream. The result is never empty.
    pub(super) fn command(&mut self) -> Result<Words, PsyncError> {
        let mut words = Vec::new();
        for _ in 0..self.number('*')? {
            let (len, mut word) = (self.number('$')?.saturating_add(2), Vec::new());
            if self.input.by_ref().take(len).read_to_end(&mut word)? as u64 != len {
                return Err(PsyncError::Closed);
            }
            self.offset += len;
            word.truncate(word.len() - 2);
            words.push(word);
        }
        Some(words).filter(|words| !words.is_empty()).ok_or(PsyncError::Protocol)
    }
}
