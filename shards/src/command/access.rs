//! Applies ACL users to the commands of clients, and keeps the parsed users and function libraries
//! up to date.
//!
//! All checks happen on the client's shard. So if a client is subject to ACL rules, tracking or
//! MONITOR, its scripts run there too, with a [`Caller`], and send each command to the shard that
//! owns the key.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use replication::Role;
use store::Section;
use store::journal::Record;

use super::connection::client::describe_for_log;
use super::{
    Args, Availability, CommandError, CommandSpec, Context, Flags, NodeApi, Shard, databases,
    select_of,
};
use crate::acl::{DEFAULT_USER, Denial, LogEntry, Reason, Request, User};
use crate::effects::Slow;
use crate::ids::ShardId;
use crate::script::{Caller, ScriptEvent};
use crate::session::{Session, SharedLink};
use crate::time::Now;
use crate::tracking::Tracker;

impl Shard {
    /// Stores the definition of an ACL user, function library or setting on this shard. An empty
    /// `body` removes the definition.
    pub(super) fn define(&mut self, section: Section, name: &[u8], body: &[u8]) {
        self.store.catalog.set(section, name, body);
        if let Some(recorder) = self.store.recorder.as_mut().filter(|_| self.id == ShardId(0)) {
            recorder.record(&Record::Defined { section, name, body });
        }
        self.parse_catalog();
    }

    /// Applies changes of ACL users and function libraries that came from the journal or a primary.
    /// Returns whether connected clients must reconnect, because they were admitted before the
    /// default user's passwords were known.
    pub fn follow_catalog(&mut self) -> bool {
        if !self.has_catalog_to_follow() || self.availability == Availability::Loading {
            return false;
        }
        let before = self.users.default_user().clone();
        self.parse_catalog();
        if std::mem::take(&mut self.has_unapplied_users)
            && let Some(server) = self.settings.redis_server.clone()
        {
            self.apply_configured_users(&server.users, server.acl_file.is_some());
        }
        if std::mem::take(&mut self.has_loaded_nopass) {
            self.has_unstored_password = self.users.restore_password(&self.settings);
        }
        !before.has_same_login(self.users.default_user())
    }

    /// Whether [`Self::follow_catalog`] has changes to apply.
    #[inline]
    pub fn has_catalog_to_follow(&self) -> bool {
        self.store.catalog.has_changes() || self.has_unapplied_users
    }

    /// Stores the default user whose `nopass` has ended with this start, so that snapshots, replicas
    /// and upgrades get its password. Call this only on a node that takes writes.
    #[cold]
    pub fn store_restored_password(&mut self) {
        if self.check_writable().is_ok()
            && std::mem::take(&mut self.has_unstored_password)
            && let Some(body) = self.users.stored_default().map(User::encode)
        {
            self.define(Section::User, DEFAULT_USER, &body);
        }
    }

    /// Opens the shard to clients once its keys and users have been loaded from disk.
    pub fn finish_loading(&mut self) {
        let stored = self.store.catalog.get(Section::User, DEFAULT_USER);
        let default = stored.and_then(|body| User::decode(DEFAULT_USER, body).ok());
        self.has_loaded_nopass =
            !self.settings.sources.is_upgrade && default.is_some_and(|it| it.has_no_password());
        self.availability = Availability::Open;
    }

    /// Whether an ACL user may log in with a password. `None` while the users may be outdated.
    pub fn accepts_login(&self, name: &[u8], password: &[u8]) -> Option<bool> {
        let is_valid = self.users.get(name).is_some_and(|user| user.accepts(password));
        let is_unsure = self.doubts_login(is_valid);
        (self.availability != Availability::Loading && !is_unsure).then_some(is_valid)
    }

    /// Whether the verdict `is_valid` on a login rests on users from before this node's start. A
    /// spare gets no newer ones, so its rejections are final.
    fn doubts_login(&self, is_valid: bool) -> bool {
        self.replica.as_ref().is_some_and(|replica| {
            !replica.gate.has_been_in_sync.load(Ordering::Acquire)
                && (is_valid || replica.upstream.progress.role == Role::Replica)
        })
    }

    /// Whether a client's ACL user has been deleted, or is no longer allowed to use the channels
    /// that the client subscribes to.
    pub fn has_revoked(&self, session: &Session) -> bool {
        let user = self.users.get(session.username());
        user.is_none_or(|user| super::server::acl::has_denied_subscription(user, session))
    }

    #[cold]
    fn parse_catalog(&mut self) {
        let changed = self.store.catalog.take_changed();
        // A function may have moved between two libraries, so all old versions go first.
        for (_, name) in changed.iter().filter(|(section, _)| *section == Section::Library) {
            self.scripts.libraries.remove(name);
        }
        for (section, name) in changed {
            self.catalog_changes.invalidate(section, &name);
            let error = match (section, self.store.catalog.get(section, &name)) {
                (Section::User, body) => {
                    let user = body.map(|body| User::decode(&name, body)).transpose();
                    let error = user.as_ref().err().map(ToString::to_string);
                    let user = user.unwrap_or_else(|_| Some(User::new(&name, false)));
                    self.users.set(&name, user, &self.settings);
                    error
                }
                (Section::Library, Some(code)) => {
                    let library = self.scripts.compile_library(code);
                    let added = library.map(|library| self.scripts.libraries.insert(library));
                    added.err().map(|error| error.text())
                }
                (Section::Library, None) => None,
                (Section::Setting, _) => self.follow_stored_script(&name).err().map(|it| it.text()),
            };
            let name = String::from_utf8_lossy(&name);
            let warning = error.map(|error| format!("cannot load {section:?} {name}: {error}"));
            self.effects.log.extend(warning.map(|warning| (3, warning.into_bytes())));
        }
        self.update_hooks();
    }

    /// Replaces the passwords that ACL SETUSER gave the default user, after CONFIG SET requirepass.
    pub(super) fn reset_default_passwords(&mut self) {
        let stored = self.users.stored_default();
        if let Some(user) = stored.and_then(|user| user.with_rotated_password(&self.settings)) {
            self.define(Section::User, DEFAULT_USER, &user.encode());
        }
    }

    fn log_denial(&mut self, mut entry: LogEntry, client_info: Vec<u8>, now: Now) {
        let counter = match entry.reason {
            Reason::Auth => &self.stats.refused_password,
            Reason::Command => &self.stats.acl_command_denials,
            Reason::Key => &self.stats.acl_key_denials,
            Reason::Channel => &self.stats.acl_channel_denials,
            Reason::Database => &self.stats.acl_database_denials,
            Reason::SortPattern => return,
        };
        counter.add(1);
        (entry.client_info, entry.at) = (client_info, now.unix_ms());
        self.log_slow(Slow::Denied(Box::new(entry)));
    }

    /// Processes the key reads (for client tracking), MONITOR lines and ACL denials that scripts
    /// have recorded. `session` is the client whose command is running; it is passed separately
    /// because `node` lists only the other clients.
    pub fn report_script_events(
        &mut self,
        node: &dyn NodeApi,
        session: Option<&Session>,
        now: Now,
    ) {
        for event in self.scripts.take_events() {
            match event {
                ScriptEvent::Read(connection, key) => self.track(connection, &key),
                ScriptEvent::Called(db, command) => self.feed_monitors(db, "lua", &command, now),
                ScriptEvent::Denied(connection, entry) => {
                    let mut client_info = Vec::new();
                    let mut visit = |session: &Session, stats| {
                        if !session.is_remote && session.connection == connection {
                            client_info = describe_for_log(self, session, stats, now);
                        }
                    };
                    session.into_iter().for_each(|session| visit(session, node.own_stats()));
                    node.each_client(&mut visit);
                    self.log_denial(entry, client_info, now);
                }
            }
        }
    }
}

/// The client's ACL user, or `None` if that user is unrestricted. A user that has been deleted may
/// run nothing.
pub(super) fn restricted_user(shard: &Shard, session: &Session) -> Option<Arc<User>> {
    match shard.users.get(session.username()) {
        _ if session.link == Some(SharedLink::ReplicaReads) => None,
        Some(user) => (!user.is_unrestricted()).then(|| user.clone()),
        None => Some(Arc::new(User::new(session.username(), false))),
    }
}

/// Whether a client takes a sharded cache for one server, as on the proxy port.
#[inline]
pub(super) fn expects_all_keys(shard: &Shard, session: &Session) -> bool {
    session.is_proxy_link() && shard.is_sharded()
}

/// The client context that a script runs with; `None` unless ACL rules, tracking, MONITOR or
/// [`expects_all_keys`] apply.
#[inline]
pub fn caller_of(shard: &Shard, session: &Session) -> Option<Caller> {
    let expects_all_keys = expects_all_keys(shard, session);
    if !(shard.has_hooks || expects_all_keys) || session.is_remote {
        return None;
    }
    let caller = Caller {
        connection: session.connection,
        user: restricted_user(shard, session),
        databases: databases(shard, session),
        tracks_reads: shard.tracking.get(session.connection).is_some_and(Tracker::tracks_reads),
        monitors: shard.observers.monitor_count(),
        expects_all_keys,
    };
    (caller.user.is_some() || caller.tracks_reads || caller.monitors > 0 || expects_all_keys)
        .then_some(caller)
}

/// Whether a client may run the command `name` without arguments.
pub(super) fn may_run(shard: &Shard, session: &Session, name: &[u8]) -> bool {
    let args = super::OwnedArgs::of(&[name]);
    super::builtin(name).is_some_and(|spec| !is_denied(shard, session, spec, &args.as_args()))
}

/// Checks a client's command against its user's ACL rules. Within MULTI, the check uses the
/// database that will be selected when the command runs.
fn check<'a>(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &'a Args<'a>,
) -> Result<(), (Denial, Request<'a>)> {
    let db = session.transaction.as_ref().and_then(|it| it.selected).unwrap_or(session.db);
    let request = Request { spec, args, db, databases: databases(shard, session) };
    let verdict = match shard.users.get(session.username()) {
        _ if session.link == Some(SharedLink::ReplicaReads) => Ok(()),
        Some(user) if user.is_enabled() || !session.is_for_filters => user.check(&request),
        _ => User::new(session.username(), false).check(&request),
    };
    verdict.map_err(|denial| (denial, request))
}

fn is_denied_to_monitor(session: &Session, spec: &CommandSpec) -> bool {
    let touches_keys = spec.flags.has(Flags::READONLY) || spec.flags.has(Flags::WRITE);
    session.is_monitor && (touches_keys || !spec.keys.is_none())
}

/// Whether the client's ACL rules deny the command, so that [`rejection`] returns an error.
pub(super) fn is_denied(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    is_denied_to_monitor(session, spec) || check(shard, session, spec, args).is_err()
}

/// The error for a command that the client may not run. Logs the denial.
pub(super) fn rejection(
    shard: &mut Shard,
    session: &Session,
    node: &dyn NodeApi,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    now: Now,
) -> Option<String> {
    if is_denied_to_monitor(session, spec) {
        return Some("ERR Replica can't interact with the keyspace".into());
    }
    let (denial, request) = check(shard, session, spec, args).err()?;
    let context = if session.transaction.is_some() { "multi" } else { "toplevel" };
    let entry = LogEntry::new(denial.reason, context, denial.object(&request), session.username());
    shard.log_denial(entry, describe_for_log(shard, session, node.own_stats(), now), now);
    let code = if denial.reason == Reason::SortPattern { "ERR" } else { "NOPERM" };
    Some(format!("{code} {}", denial.message(session.username(), &request, false)))
}

/// Checks the queued commands again at EXEC, because the user's rules may have changed.
pub fn recheck_transaction(shard: &mut Shard, session: &mut Session, node: &dyn NodeApi, now: Now) {
    let Some(user) = restricted_user(shard, session) else { return };
    let Some(transaction) = session.transaction.as_ref().filter(|it| !it.refused) else { return };
    let (mut db, databases, mut denied) = (session.db, databases(shard, session), Vec::new());
    for (n, (spec, args)) in transaction.queue.iter().enumerate() {
        let request = Request { spec, args: &args.as_args(), db, databases };
        let Err(denial) = user.check(&request) else {
            db = select_of(spec, request.args, databases).unwrap_or(db);
            continue;
        };
        let entry = LogEntry::new(denial.reason, "multi", denial.object(&request), &user.name);
        shard.log_denial(entry, describe_for_log(shard, session, node.own_stats(), now), now);
        let reason = match denial.reason {
            Reason::Command => "no permission to execute the command or subcommand",
            Reason::Key => "no permission to touch the specified keys",
            Reason::Channel => "no permission to access one of the channels used as arguments",
            _ => "no permission",
        };
        let error = CommandError::Other(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the \
             EXEC call. This command is no longer allowed for the following reason: {reason}"
        ));
        denied.push((n, error));
    }
    if let Some(transaction) = &mut session.transaction {
        transaction.denied = denied.into_iter().collect();
    }
}

/// Authenticates a client for AUTH or HELLO.
pub(super) fn authenticate(
    c: &mut Context<'_>,
    name: &[u8],
    password: &[u8],
) -> Result<(), CommandError> {
    let user = c.shard.users.get(name).filter(|user| user.accepts(password));
    if name != DEFAULT_USER && c.shard.doubts_login(user.is_some()) {
        return Err(CommandError::Text("LOADING This replica checks users once it is in sync"));
    }
    if let Some(user) = user {
        c.session.user = (name != DEFAULT_USER).then(|| user.name.clone());
        c.session.authenticated = true;
        return Ok(());
    }
    if c.shard.availability == Availability::Loading && name != DEFAULT_USER {
        return Err(CommandError::Text("LOADING Corelane is loading the dataset in memory"));
    }
    let context = if c.in_exec { "multi" } else { "toplevel" };
    let entry = LogEntry::new(Reason::Auth, context, c.spec.name.as_bytes(), name);
    c.shard.log_denial(
        entry,
        describe_for_log(c.shard, c.session, c.node.own_stats(), c.now),
        c.now,
    );
    Err(CommandError::Text("WRONGPASS invalid username-password pair or user is disabled."))
}
