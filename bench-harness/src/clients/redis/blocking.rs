//! A blocking Redis client on its own connection, for filling keys and sending single commands.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use shards::slot::slot_of;

use super::super::Client;
use super::{
    KeyPrefix, Redis, Reply, ReplyError, Scanner, Sizes, Topology, Values, Workload, request,
};
use crate::interrupt::Interrupt;
use crate::plan::Plan;
use crate::socket::BlockingSocket;
use crate::target::Stream;

/// Number of requests that are sent before their replies are read.
const PIPELINE: u64 = 512;
/// Timeout of one reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Retry interval while the server replies with `LOADING`.
const LOADING_POLL: Duration = Duration::from_millis(20);
/// Maximum bytes per write of large values.
const CHUNK: usize = 1 << 20;

fn is_loading(error: &io::Error) -> bool {
    let reply = error.get_ref().and_then(|error| error.downcast_ref());
    matches!(reply, Some(ReplyError::Unexpected(reply)) if reply == "LOADING")
}

/// A blocking Redis connection.
pub(crate) struct BlockingClient {
    stream: BufReader<Box<dyn Stream>>,
    scanner: Scanner,
    prefix: KeyPrefix,
}

impl BlockingClient {
    /// Connects, authenticates and selects the database in the same way as the benchmark's load
    /// connections.
    pub(crate) fn connect(plan: &Plan, work: &Workload) -> io::Result<Self> {
        Self::connect_to(plan.target.address, plan, work)
    }

    /// Queries the benchmark's target server for the topology of its Redis Cluster.
    pub(crate) fn discover(plan: &Plan, work: &Workload) -> io::Result<Topology> {
        let reply =
            Self::connect(plan, work)?.call(&[b"CLUSTER", b"NODES"]).map_err(io::Error::other)?;
        Topology::parse(reply.text(), plan.target.address.ip()).map_err(io::Error::other)
    }

    /// Sets each key on the node of the cluster that owns it.
    pub(crate) fn fill_cluster(plan: &Plan, work: &Workload, keys: u64) -> io::Result<()> {
        let topology = Self::discover(plan, work)?;
        topology.nodes().iter().try_for_each(|node| {
            let owned =
                (0..keys).filter(|key| topology.owner(slot_of(&work.prefix.name(*key))) == *node);
            Self::connect_to(*node, plan, work)?.set_keys(owned, &work.sizes, plan.seed)
        })
    }

    /// Connects without TLS or a password.
    pub(crate) fn plain(address: SocketAddr) -> io::Result<Self> {
        Self::plain_with_timeout(address, REPLY_TIMEOUT)
    }

    /// Like [`Self::plain`], with another timeout of a reply.
    pub(crate) fn plain_with_timeout(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let socket = BlockingSocket::connect(address, None, timeout, &Interrupt::of_signals())?;
        Ok(Self::over(Box::new(socket)))
    }

    fn over(stream: Box<dyn Stream>) -> Self {
        Self {
            stream: BufReader::with_capacity(1 << 16, stream),
            scanner: Scanner::default(),
            prefix: KeyPrefix::default(),
        }
    }

    /// Sends encoded requests, then reads and discards `replies` replies.
    pub(crate) fn pipeline(&mut self, requests: &[u8], replies: u64) -> io::Result<()> {
        self.send(requests)?;
        self.replies(replies)
    }

    fn connect_to(address: SocketAddr, plan: &Plan, work: &Workload) -> io::Result<Self> {
        let unix_socket = plan.target.unix_socket.as_deref();
        let stream = Box::new(BlockingSocket::connect(
            address,
            unix_socket,
            REPLY_TIMEOUT,
            &plan.interrupt,
        )?);
        let stream: Box<dyn Stream> = match &plan.tls {
            Some(tls) => Box::new(tls.wrap(stream)?),
            None => stream,
        };
        let mut client = Self { prefix: work.prefix.clone(), ..Self::over(stream) };
        let mut out = Vec::new();
        let handshakes = Redis::new(work.clone(), 0).write_handshake(&mut out).len();
        client.pipeline(&out, handshakes as u64)?;
        Ok(client)
    }

    /// Sets a key, retrying while the server is still loading its data.
    fn await_loaded(&mut self, key: u64, value: &[u8]) -> io::Result<()> {
        let until = Instant::now() + REPLY_TIMEOUT;
        loop {
            match self.command(&[b"SET", &self.prefix.name(key), value]) {
                Err(error) if is_loading(&error) && Instant::now() < until => {
                    std::thread::sleep(LOADING_POLL);
                }
                other => return other,
            }
        }
    }

    /// Fills the server with the workload's first `keys` keys, with value sizes drawn from `sizes`.
    pub(crate) fn fill(&mut self, keys: u64, sizes: &Sizes, seed: u64) -> io::Result<()> {
        self.set_keys(0..keys, sizes, seed)
    }

    fn set_keys(
        &mut self,
        keys: impl Iterator<Item = u64>,
        sizes: &Sizes,
        seed: u64,
    ) -> io::Result<()> {
        let mut keys = keys.peekable();
        let Some(&first) = keys.peek() else { return Ok(()) };
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut values = Values::new(sizes);
        let (mut out, mut unread) = (Vec::new(), 0);
        self.await_loaded(first, values.value(first, sizes.pick(&mut rng.clone())))?;
        while let Some(key) = keys.next() {
            let len = sizes.pick(&mut rng);
            request(&mut out, &[b"SET", &self.prefix.name(key), values.value(key, len)]);
            unread += 1;
            if unread == PIPELINE || out.len() >= CHUNK || keys.peek().is_none() {
                self.send(&out)?;
                out.clear();
                self.replies(std::mem::take(&mut unread))?;
            }
        }
        Ok(())
    }

    /// Sets one key to a value of `bytes` bytes.
    pub(crate) fn set_long(&mut self, name: &str, bytes: u64) -> io::Result<()> {
        let head = format!("*3\r\n$3\r\nSET\r\n${}\r\n{name}\r\n${bytes}\r\n", name.len());
        self.send(head.as_bytes())?;
        let chunk = vec![b'v'; CHUNK];
        let mut left = bytes;
        while left > 0 {
            let n = left.min(chunk.len() as u64);
            self.send(&chunk[..n as usize])?;
            left -= n;
        }
        self.send(b"\r\n")?;
        self.replies(1)
    }

    /// Sends one command and discards its reply.
    pub(crate) fn command(&mut self, args: &[&[u8]]) -> io::Result<()> {
        let mut out = Vec::new();
        request(&mut out, args);
        self.send(&out)?;
        self.replies(1)
    }

    /// Sends one command and returns its reply.
    pub(crate) fn call(&mut self, args: &[&[u8]]) -> Result<Reply, ReplyError> {
        let mut out = Vec::new();
        request(&mut out, args);
        self.send(&out)?;
        self.read()
    }

    /// Sends encoded requests.
    pub(crate) fn send(&mut self, requests: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(requests)
    }

    /// Reads the next reply.
    pub(crate) fn read(&mut self) -> Result<Reply, ReplyError> {
        Reply::read(&mut self.stream)
    }

    /// Reads and discards `count` replies. An error reply is identified by its first word.
    fn replies(&mut self, count: u64) -> io::Result<()> {
        let mut left = count;
        while left > 0 {
            let bytes = self.stream.fill_buf()?;
            if bytes.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let (used, reply) =
                self.scanner.take(bytes).map_err(|_| io::Error::other("not a RESP reply"))?;
            self.stream.consume(used);

            let Some(reply) = reply else { continue };
            if let Some(error) = reply.error() {
                return Err(io::Error::other(ReplyError::Unexpected(error)));
            }
            left -= 1;
        }
        Ok(())
    }
}
