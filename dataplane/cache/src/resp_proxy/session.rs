//! The session state of a Redis proxy client, and the connection commands such as AUTH, HELLO and
//! PING. No I/O.
//!
//! All credentials are checked by a primary, since this node may be a spare that holds no ACL
//! users.

use driver::ConnKey;
use shards::command::{Args, CommandSpec, Hello, HelloError, REDIS_VERSION};
use shards::ids::{ClientId, SlotId};
use shards::pubsub::Topic;
use shards::reply::{Protocol, Reply};

use super::frames::{is_error, put_request};
use super::link::LinkIdentity;
use super::merge::Merge;
use super::plan::{Concurrency, PlanOutcome, Planner, Rejection};
use super::round::{Dispatch, LinkKind, Replies};
use super::routes::Target;
use super::subscriptions::Subscriptions;
use super::transaction::TransactionState;
use crate::relay::primary_link::is_logged_in;
use crate::resp::ParserLimits;

const SYNTAX_ERROR: Rejection = Rejection::Other("ERR syntax error");

/// A change to a proxy client's session that is applied once a primary has replied, since it
/// depends on that reply.
#[derive(Debug)]
pub(super) enum SessionEffect {
    /// Records whether the default user needs a password, which the proxy finds out by sending an
    /// unauthenticated PING to a primary.
    ProbeDefaultUser,
    Login(Login),
    Multi,
    Watch(SlotId),
    Subscribe {
        topic: Topic,
        names: Vec<Box<[u8]>>,
        /// Whether several replica sets get the command, because of key events.
        spans_sets: bool,
    },
    Unsubscribe(Topic, Vec<Box<[u8]>>),
    Resubscribe,
}

/// The settings of an AUTH or HELLO command.
#[derive(Debug)]
pub(super) struct Login {
    identity: LinkIdentity,
    name: Option<Vec<u8>>,
    is_hello: bool,
}

pub(super) struct Session {
    id: ClientId,
    pub(super) identity: LinkIdentity,
    /// Whether the client is authenticated; `None` until a primary has shown whether the default
    /// user needs a password.
    authenticated: Option<bool>,
    name: Vec<u8>,
    pub(super) transaction: TransactionState,
    pub(super) subscriptions: Subscriptions,
    /// The dedicated connection to a primary that the client used most recently. After WATCH, it is
    /// the one that holds the watches.
    pub(super) last_private_link: Option<ConnKey>,
    /// Whether the client's dedicated connections to primaries must be closed because their state
    /// is stale, as after AUTH, RESET or the last UNSUBSCRIBE.
    pub(super) has_outdated_links: bool,
    /// Whether the client is running a blocking command, such as BLPOP or WAIT.
    pub(super) is_blocking: bool,
    /// Whether the client's connection closes once its commands in progress have their replies.
    pub(super) is_closing: bool,
}

impl Session {
    pub(super) fn new(id: ClientId) -> Self {
        Self {
            id,
            identity: LinkIdentity::anonymous(),
            authenticated: None,
            name: Vec::new(),
            transaction: TransactionState::default(),
            subscriptions: Subscriptions::default(),
            last_private_link: None,
            has_outdated_links: false,
            is_blocking: false,
            is_closing: false,
        }
    }

    /// A session whose links have their own logins.
    pub(super) fn authenticated() -> Self {
        Self { authenticated: Some(true), ..Self::new(ClientId(0)) }
    }

    /// Bytes of the client's name, transaction and subscriptions.
    pub(super) fn memory(&self) -> usize {
        self.name.len() + self.transaction.memory() + self.subscriptions.memory()
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.authenticated == Some(true)
    }

    pub(super) fn is_resp2_subscriber(&self) -> bool {
        !self.identity.is_resp3 && !self.subscriptions.is_empty()
    }

    /// Applies the replies of a command that changes the session, and appends its reply.
    pub(super) fn apply(
        &mut self,
        effect: SessionEffect,
        mut replies: Replies<'_>,
        out: &mut Reply,
    ) {
        let error = replies.find(|reply| is_error(reply));
        match (effect, error) {
            (SessionEffect::ProbeDefaultUser, Some(error)) if error.starts_with(b"-NOAUTH") => {
                self.authenticated = Some(false)
            }
            // PING is rejected while the keys are loaded, but only after the authentication check.
            (SessionEffect::ProbeDefaultUser, error)
                if error.is_none_or(|it| is_logged_in(it) || it.starts_with(b"-LOADING")) =>
            {
                self.authenticated = Some(true)
            }
            (SessionEffect::ProbeDefaultUser | SessionEffect::Resubscribe, error) => {
                out.bytes.extend_from_slice(error.unwrap_or_default());
                self.is_closing |= error.is_some();
            }
            (SessionEffect::Unsubscribe(topic, names), error) => {
                self.subscriptions.confirm_unsubscribe(topic, &names, out);
                self.has_outdated_links |= error.is_some() || self.subscriptions.is_empty();
            }
            // The client may have sent the commands already, and they must not run one by one.
            (SessionEffect::Multi, Some(error)) if !error.starts_with(b"-NOPERM") => {
                self.transaction.begin(out);
                self.transaction.fail();
                self.transaction.forget_permission();
            }
            // The other sets have the subscription, and would deliver a part of the events.
            (SessionEffect::Subscribe { spans_sets: true, .. }, Some(error))
                if !error.starts_with(b"-NOPERM") =>
            {
                out.bytes.extend_from_slice(error);
                self.subscriptions.discard_messages();
                self.is_closing = true;
            }
            (SessionEffect::Watch(slot), Some(error)) if error.starts_with(b"-OOM") => {
                self.transaction.lose_watches(slot);
                out.bytes.extend_from_slice(error);
            }
            (_, Some(error)) => out.bytes.extend_from_slice(error),
            (SessionEffect::Login(login), None) => self.log_in(login, out),
            (SessionEffect::Multi, None) => self.transaction.begin(out),
            (SessionEffect::Watch(slot), None) => {
                self.transaction.watch(slot, self.last_private_link, out)
            }
            (SessionEffect::Subscribe { topic, names, .. }, None) => {
                self.subscriptions.confirm_subscribe(topic, names, out)
            }
        }
        self.subscriptions.release_messages(out);
    }

    fn log_in(&mut self, Login { identity, name, is_hello }: Login, out: &mut Reply) {
        self.authenticated = Some(true);
        if identity != self.identity {
            (self.identity, self.has_outdated_links) = (identity, true);
            self.transaction.forget_permission();
        }
        self.name = name.unwrap_or_else(|| std::mem::take(&mut self.name));
        out.protocol = self.identity.protocol();
        if !is_hello {
            return out.ok();
        }
        out.map(7);
        ["server", "redis", "version", REDIS_VERSION, "proto"].iter().for_each(|it| out.text(it));
        out.integer(2 + i64::from(self.identity.is_resp3));
        out.text("id");
        out.integer(self.id.0 as i64);
        ["mode", "standalone", "role", "master", "modules"].iter().for_each(|it| out.text(it));
        out.array(0);
    }
}

fn client_name(name: &[u8]) -> Result<Vec<u8>, Rejection> {
    let text = "ERR Client names cannot contain spaces, newlines or special characters.";
    name.iter().all(u8::is_ascii_graphic).then(|| name.to_vec()).ok_or(Rejection::Other(text))
}

impl Planner<'_> {
    /// Adds the internal requests that must precede the client's next command: checking whether the
    /// default user needs a password, or restoring lost subscriptions.
    pub(super) fn prepare(&mut self) {
        match self.session.authenticated {
            None => {
                _ = self.check_login(&LinkIdentity::anonymous(), SessionEffect::ProbeDefaultUser)
            }
            Some(_) => self.resubscribe(),
        }
    }

    fn check_login(&mut self, identity: &LinkIdentity, effect: SessionEffect) -> PlanOutcome {
        let (target, lane) = (Target::AnyPrimary, LinkKind::Logins);
        let dispatch = Dispatch { lane, replies: 2, is_repeatable: true, ..Dispatch::to(target) };
        self.request(Concurrency::Exclusive, dispatch, Merge::Session(effect.into()), |out| {
            put_request(out, &[b"RESET"]); // logs out the previous client
            out.bytes.extend_from_slice(&identity.login);
        })
    }

    pub(super) fn plan_connection(
        &mut self,
        spec: &CommandSpec,
        args: &Args<'_>,
    ) -> Result<PlanOutcome, Rejection> {
        Ok(match spec.name {
            "auth" if args.len() > 3 => return Err(SYNTAX_ERROR),
            "auth" => {
                let identity = self.identity_for(args.from(1), self.session.identity.is_resp3)?;
                let login = Login { identity: identity.clone(), name: None, is_hello: false };
                self.check_login(&identity, SessionEffect::Login(login))
            }
            "hello" => self.hello(args)?,
            "reset" if !self.join(Concurrency::Exclusive) => PlanOutcome::Deferred,
            "reset" => {
                *self.session =
                    Session { has_outdated_links: true, ..Session::new(self.session.id) };
                self.reply(|out| out.simple("RESET"))
            }
            "quit" => {
                self.session.is_closing = true;
                self.reply(Reply::ok)
            }
            "ping" if args.len() > 2 => return Err(Rejection::Arity(spec.name)),
            "ping" if self.session.is_resp2_subscriber() => {
                self.reply(|out| put_request(out, &[b"pong", args.get(1).unwrap_or_default()]))
            }
            "ping" if args.len() == 1 => self.reply(|out| out.simple("PONG")),
            "ping" | "echo" => self.reply(|out| out.bulk(args.at(1))),
            "select" if args.at(1) != b"0" => {
                return Err(Rejection::Other("ERR DB index is out of range"));
            }
            "client|id" => {
                let id = self.session.id.0 as i64;
                self.reply(|out| out.integer(id))
            }
            "client|getname" => match self.session.name.clone() {
                name if name.is_empty() => self.reply(Reply::null),
                name => self.reply(|out| out.bulk(&name)),
            },
            "client|setname" => {
                self.session.name = client_name(args.at(2))?;
                self.reply(Reply::ok)
            }
            _ => self.reply(Reply::ok),
        })
    }

    fn identity_for<'a>(
        &self,
        credentials: impl Iterator<Item = &'a [u8]>,
        is_resp3: bool,
    ) -> Result<LinkIdentity, Rejection> {
        let words: Vec<&[u8]> = std::iter::once(&b"AUTH"[..]).chain(credentials).collect();
        // A longer word would be a protocol error on the link, which other clients share.
        if words.iter().any(|word| word.len() > ParserLimits::UNAUTHENTICATED.bulk as usize) {
            let text = "WRONGPASS invalid username-password pair or user is disabled.";
            return Err(Rejection::Other(text));
        }
        Ok(LinkIdentity::new(&words, is_resp3))
    }

    fn hello(&mut self, args: &Args<'_>) -> Result<PlanOutcome, Rejection> {
        let hello = Hello::parse(args.from(1)).map_err(|error| match error {
            HelloError::InvalidOption(_) => SYNTAX_ERROR,
            error => Rejection::Hello(error),
        })?;
        let is_resp3 =
            hello.protocol.map_or(self.session.identity.is_resp3, |it| it == Protocol::Resp3);
        let identity = |(user, password)| self.identity_for([user, password].into_iter(), is_resp3);
        let credentials = hello.credentials.map(identity).transpose()?;
        let name = hello.name.map(client_name).transpose()?;
        let current = LinkIdentity { is_resp3, ..self.session.identity.clone() };
        let login =
            Login { identity: credentials.clone().unwrap_or(current), name, is_hello: true };
        match credentials {
            Some(identity) => Ok(self.check_login(&identity, SessionEffect::Login(login))),
            None if !self.session.is_authenticated() => Err(Rejection::Unauthenticated),
            None if !self.join(Concurrency::Exclusive) => Ok(PlanOutcome::Deferred),
            None => {
                self.round.end_command(Merge::Session(SessionEffect::Login(login).into()));
                Ok(PlanOutcome::Added)
            }
        }
    }
}
