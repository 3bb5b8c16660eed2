//! The commands of the Sentinel port, without I/O.

use std::collections::BTreeSet;

use dataplane::replication::ReplicaSetView;
use replication::Successor;
use sha2::{Digest, Sha256};
use shards::command::{Args, Hello, HelloError, REDIS_VERSION};
use shards::reply::{Protocol, Reply};

use super::Sentinel;
use super::events::SentinelEvent;
use super::instances::{Kind, of_kind, primary, run_id};

const MAX_SUBSCRIPTIONS: usize = 128;
/// Maximum length of a channel, pattern or client name.
const MAX_NAME_BYTES: usize = 256;

/// An error reply to a Sentinel client.
#[derive(Debug, thiserror::Error)]
enum SentinelError {
    #[error("NOAUTH Authentication required.")]
    Unauthenticated,
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword,
    #[error("LOADING This node cannot check ACL users now")]
    UsersUnavailable,
    #[error("NOPERM Only the default user may start a failover on the Sentinel")]
    NotDefaultUser,
    #[error("NOPROTO unsupported protocol version")]
    Protocol,
    #[error("ERR unknown command '{0}'; a Sentinel has no keys")]
    UnknownCommand(String),
    #[error("ERR unknown subcommand or wrong number of arguments for '{0}'")]
    Arguments(String),
    #[error(
        "ERR a Sentinel client may have {MAX_SUBSCRIPTIONS} subscriptions of {MAX_NAME_BYTES} bytes"
    )]
    TooManySubscriptions,
    #[error("ERR No such master with that name")]
    UnknownService,
    #[error("NOGOODSLAVE No suitable replica to promote")]
    NoSuccessor,
    #[error("NOQUORUM The primary is down, or has no replica that could take over")]
    NoQuorum,
}

type Done = Result<(), SentinelError>;

/// The state of one Sentinel client, with its unsent replies.
pub(super) struct Client {
    id: i64,
    name: Vec<u8>,
    pub(super) is_authenticated: bool,
    /// Whether the client has logged in as an ACL user, and so may only read.
    is_acl_user: bool,
    pub(super) is_closing: bool,
    pub(super) reply: Reply,
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeSet<Vec<u8>>,
}

fn lowercase(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(128)]).to_lowercase()
}

impl Client {
    pub(super) fn new(id: i64, sentinel: &Sentinel) -> Self {
        Self {
            id,
            name: Vec::new(),
            is_authenticated: sentinel.settings.subscribe().get().requirepass.is_empty(),
            is_acl_user: false,
            is_closing: false,
            reply: Reply::default(),
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
        }
    }

    pub(super) async fn execute(&mut self, sentinel: &Sentinel, args: &Args<'_>) {
        let words: Vec<&[u8]> = args.from(0).collect();
        if let Some((name, rest)) = words.split_first()
            && let Err(error) = self.dispatch(sentinel, &lowercase(name), rest).await
        {
            self.reply.error(error.to_string().as_bytes());
        }
    }

    async fn dispatch(&mut self, sentinel: &Sentinel, name: &str, args: &[&[u8]]) -> Done {
        let replica_set = sentinel.replica_set.borrow().clone();
        let replica_set =
            replica_set.as_deref().filter(|replica_set| primary(replica_set).is_some());
        match (name, args) {
            // A web page could make a browser send commands in the body of an HTTP request.
            ("post" | "host:", _) => self.is_closing = true,
            ("quit", _) => (self.is_closing, ()) = (true, self.reply.ok()),
            ("hello", _) => self.hello(sentinel, args).await?,
            ("auth", [password]) => {
                self.login(sentinel, b"default", password).await.map(|()| self.reply.ok())?
            }
            ("auth", [user, password]) => {
                self.login(sentinel, user, password).await.map(|()| self.reply.ok())?
            }
            _ if !self.is_authenticated => return Err(SentinelError::Unauthenticated),
            ("ping", [] | [_]) => self.ping(args.first().copied()),
            ("echo", [text]) => self.reply.bulk(text),
            ("client", [subcommand, rest @ ..]) => self.client(&lowercase(subcommand), rest)?,
            ("command", _) => self.reply.array(0),
            ("info", _) => self.reply.verbatim(info(sentinel, replica_set, args).as_bytes()),
            ("role", []) => {
                self.reply.array(2);
                self.reply.bulk(b"sentinel");
                self.reply.array(replica_set.iter().count());
                replica_set.iter().for_each(|_| self.reply.bulk(sentinel.name.as_bytes()));
            }
            ("subscribe" | "psubscribe", [_, ..]) | ("unsubscribe" | "punsubscribe", _) => {
                self.change_subscriptions(name, args)?;
            }
            ("sentinel", [subcommand, rest @ ..]) => {
                self.sentinel(sentinel, replica_set, &lowercase(subcommand), rest)?;
            }
            (
                "auth" | "ping" | "echo" | "client" | "role" | "subscribe" | "psubscribe"
                | "sentinel",
                _,
            ) => {
                return Err(SentinelError::Arguments(name.into()));
            }
            _ => return Err(SentinelError::UnknownCommand(name.into())),
        }
        Ok(())
    }

    /// Checks the node's Redis password, or that of an ACL user. Without the former, any login
    /// succeeds, since some clients send the Sentinel the credentials of the cache.
    async fn login(&mut self, sentinel: &Sentinel, user: &[u8], password: &[u8]) -> Done {
        let expected = sentinel.settings.subscribe().get().requirepass.clone();
        let is_acl_user = !expected.is_empty() && user != b"default";
        let is_valid = if is_acl_user {
            sentinel.logins.check(user, password).await.ok_or(SentinelError::UsersUnavailable)?
        } else {
            // The time to compare digests reveals nothing about the password.
            expected.is_empty() || Sha256::digest(password) == Sha256::digest(&expected)
        };
        is_valid.then_some(()).ok_or(SentinelError::WrongPassword)?;
        self.is_acl_user = is_acl_user;
        self.is_authenticated = true;
        Ok(())
    }

    async fn hello(&mut self, sentinel: &Sentinel, args: &[&[u8]]) -> Done {
        let invalid = || SentinelError::Arguments("hello".into());
        let hello = Hello::parse(args.iter().copied()).map_err(|error| match error {
            HelloError::InvalidOption(_) => invalid(),
            _ => SentinelError::Protocol,
        })?;
        if let Some((user, password)) = hello.credentials {
            self.login(sentinel, user, password).await?;
        }
        if let Some(name) = hello.name {
            self.name =
                (name.len() <= MAX_NAME_BYTES).then(|| name.to_vec()).ok_or_else(invalid)?;
        }
        let protocol = hello.protocol.unwrap_or(self.reply.protocol);
        self.is_authenticated.then_some(()).ok_or(SentinelError::Unauthenticated)?;
        let reply = &mut self.reply;
        reply.protocol = protocol;
        reply.map(6);
        for word in ["server", "redis", "version", REDIS_VERSION, "proto"] {
            reply.bulk(word.as_bytes());
        }
        reply.integer(if protocol == Protocol::Resp3 { 3 } else { 2 });
        reply.bulk(b"id");
        reply.integer(self.id);
        ["mode", "sentinel", "modules"].iter().for_each(|word| reply.bulk(word.as_bytes()));
        reply.array(0);
        Ok(())
    }

    fn ping(&mut self, text: Option<&[u8]>) {
        if self.subscriptions() > 0 && self.reply.protocol == Protocol::Resp2 {
            self.reply.array(2);
            self.reply.bulk(b"pong");
            return self.reply.bulk(text.unwrap_or_default());
        }
        match text {
            Some(text) => self.reply.bulk(text),
            None => self.reply.simple("PONG"),
        }
    }

    fn client(&mut self, subcommand: &str, args: &[&[u8]]) -> Done {
        match (subcommand, args) {
            ("id", []) => self.reply.integer(self.id),
            ("getname", []) if self.name.is_empty() => self.reply.null(),
            ("getname", []) => self.reply.bulk(&self.name),
            ("setname", [name]) if name.len() <= MAX_NAME_BYTES => {
                self.name = name.to_vec();
                self.reply.ok();
            }
            ("setinfo", [_, _]) => self.reply.ok(),
            _ => return Err(SentinelError::Arguments(format!("client|{subcommand}"))),
        }
        Ok(())
    }

    fn subscriptions(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Handles SUBSCRIBE, PSUBSCRIBE, UNSUBSCRIBE and PUNSUBSCRIBE for a Sentinel client.
    fn change_subscriptions(&mut self, command: &str, names: &[&[u8]]) -> Done {
        let (adds, total) = (!command.contains("un"), self.subscriptions());
        let is_too_long = names.iter().any(|name| name.len() > MAX_NAME_BYTES);
        if adds && (is_too_long || total + names.len() > MAX_SUBSCRIPTIONS) {
            return Err(SentinelError::TooManySubscriptions);
        }
        let set = if command.starts_with('p') { &mut self.patterns } else { &mut self.channels };
        let others = total - set.len();
        let names: Vec<Option<Vec<u8>>> = match names {
            [] if set.is_empty() => vec![None],
            [] => set.iter().cloned().map(Some).collect(),
            names => names.iter().map(|name| Some(name.to_vec())).collect(),
        };
        for name in names {
            self.reply.push(3);
            self.reply.bulk(command.as_bytes());
            match name {
                Some(name) => {
                    self.reply.bulk(&name);
                    _ = if adds { set.insert(name) } else { set.remove(&name) };
                }
                None => self.reply.null(),
            }
            self.reply.count(others + set.len());
        }
        Ok(())
    }

    /// Encodes an event once for each of the client's subscriptions that matches it.
    pub(super) fn deliver(&mut self, event: &SentinelEvent) {
        let (channel, message) = (event.channel.as_bytes(), event.message.as_bytes());
        let mut push = |words: &[&[u8]]| {
            self.reply.push(words.len());
            words.iter().for_each(|word| self.reply.bulk(word));
        };
        if self.channels.contains(channel) {
            push(&[b"message", channel, message]);
        }
        for pattern in self.patterns.iter().filter(|it| store::glob::matches(it, channel, false)) {
            push(&[b"pmessage", pattern, channel, message]);
        }
    }

    fn sentinel(
        &mut self,
        sentinel: &Sentinel,
        replica_set: Option<&ReplicaSetView>,
        subcommand: &str,
        args: &[&[u8]],
    ) -> Done {
        let (service, reply) = (&*sentinel.name, &mut self.reply);
        let named = replica_set.filter(|_| args == [service.as_bytes()]);
        let known = || named.ok_or(SentinelError::UnknownService);
        let list = |reply: &mut Reply, replica_set: Option<&ReplicaSetView>, kind| {
            let instances =
                || replica_set.into_iter().flat_map(|replica_set| of_kind(replica_set, kind));
            reply.array(instances().count());
            instances().for_each(|instance| instance.describe(service, reply));
        };
        let can_fail_over = |replica_set: &ReplicaSetView| {
            of_kind(replica_set, Kind::Replica).any(|it| it.node.is_in_sync && !it.is_down())
        };
        match (subcommand, args.len()) {
            ("masters" | "primaries", 0) => list(reply, replica_set, Kind::Primary),
            ("myid", 0) => {
                let replica_set = replica_set.ok_or(SentinelError::UnknownService)?;
                reply.bulk(run_id(replica_set, replica_set.me, Kind::Sentinel).as_bytes());
            }
            ("get-master-addr-by-name" | "get-primary-addr-by-name", 1) => {
                match named.and_then(primary) {
                    Some(primary) => {
                        reply.array(2);
                        reply.bulk(primary.host().as_bytes());
                        reply.text(primary.port);
                    }
                    None => reply.null_array(),
                }
            }
            ("master" | "primary", 1) => {
                primary(known()?).iter().for_each(|it| it.describe(service, reply))
            }
            ("replicas" | "slaves", 1) => list(reply, Some(known()?), Kind::Replica),
            ("sentinels", 1) => list(reply, Some(known()?), Kind::Sentinel),
            ("ckquorum", 1) if known()?.is_serving && can_fail_over(known()?) => {
                reply.simple("OK The primary serves, and a replica can take over");
            }
            ("ckquorum", 1) => return Err(SentinelError::NoQuorum),
            ("failover", 1) if self.is_acl_user => return Err(SentinelError::NotDefaultUser),
            ("failover", 1) if known()?.is_serving && can_fail_over(known()?) => {
                sentinel.replication.request_failover(Successor::Any);
                reply.ok();
            }
            ("failover", 1) => return Err(SentinelError::NoSuccessor),
            _ => return Err(SentinelError::Arguments(format!("sentinel|{subcommand}"))),
        }
        Ok(())
    }
}

/// The text of INFO with the `wanted` sections.
fn info(sentinel: &Sentinel, replica_set: Option<&ReplicaSetView>, wanted: &[&[u8]]) -> String {
    let mut server = vec![
        format!("redis_version:{REDIS_VERSION}"),
        "server_name:corelane".to_owned(),
        format!("corelane_version:{}", env!("CARGO_PKG_VERSION")),
        "redis_mode:sentinel".to_owned(),
        "server_mode:sentinel".to_owned(),
        format!("process_id:{}", std::process::id()),
        format!("tcp_port:{}", sentinel.port),
    ];
    server.extend(replica_set.map(|it| format!("run_id:{}", run_id(it, it.me, Kind::Sentinel))));
    let mut monitored = vec![
        format!("sentinel_masters:{}", replica_set.iter().count()),
        "sentinel_tilt:0".to_owned(),
    ];
    if let Some((replica_set, primary)) = replica_set.zip(replica_set.and_then(primary)) {
        let down = if primary.has_failed() { "odown" } else { "sdown" };
        monitored.push(format!(
            "master0:name={},status={},address={}:{},slaves={},sentinels={}",
            sentinel.name,
            if primary.is_down() { down } else { "ok" },
            primary.host(),
            primary.port,
            of_kind(replica_set, Kind::Replica).count(),
            of_kind(replica_set, Kind::Sentinel).count() + 1,
        ));
    }
    let has = |name: &str| wanted.iter().any(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let wants_all = wanted.is_empty() || has("all") || has("everything") || has("default");
    let sections = [("Server", server), ("Sentinel", monitored)].into_iter();
    let sections = sections.filter(|(name, _)| wants_all || has(name));
    let texts = sections.map(|(name, lines)| format!("# {name}\r\n{}\r\n", lines.join("\r\n")));
    texts.collect::<Vec<_>>().join("\r\n")
}
