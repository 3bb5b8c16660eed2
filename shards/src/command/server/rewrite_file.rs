//! CONFIG REWRITE of `corelane redis-server`: writes changed settings and users to the
//! configuration file, where they outlast the data directory.
//!
//! Without a writable file, the command succeeds only if the keys can carry all changes.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use store::Section;

use super::acl_file::CONFIGURED;
use super::stored_settings::{RewriteError, can_store};
use crate::acl::file::{ConfiguredUsers, plain_words};
use crate::acl::{DEFAULT_USER, User};
use crate::command::{Context, Shard};
use crate::settings::config_file::{Edits, UNWRITABLE, defines_user};
use crate::settings::lasting::Values;

/// The parameters whose change fails CONFIG REWRITE if the command line sets them, since a restart
/// would reopen the server. Others are written to the file, as in Redis.
const ACCESS_PARAMETERS: [&str; 2] = ["protected-mode", "requirepass"];

/// Rewrites the configuration file, and returns the parameters that it has written.
pub(super) fn rewrite(c: &mut Context<'_>) -> Result<Values, RewriteError> {
    let settings = &c.shard.settings;
    let is_flag = |name: &str| {
        settings.redis_server.as_ref().is_some_and(|it| it.command_line.contains(name))
    };
    let is_lost = |name: &&str| {
        UNWRITABLE.contains(name) || ACCESS_PARAMETERS.contains(name) && is_flag(name)
    };
    if let Some(name) = settings.unstorable_changes().find(is_lost) {
        return Err(RewriteError::Parameter(name));
    }
    let mut edits = Edits { parameters: settings.changes_for_file(), ..Edits::default() };
    match settings.redis_server.as_ref().and_then(|it| it.acl_file.as_ref()) {
        Some(path) => check_acl_file(c.shard, &c.node.read_file(path)?)?,
        None => edits.users.extend(changed_users(c.shard)),
    }
    // The stored users are lost with the data directory, and the server would then be open.
    let needs_file = !can_store(c.shard)
        || edits.users.contains_key(DEFAULT_USER) && has_new_login(c.shard)
        || settings.unstorable_changes().next().is_some();
    match write(c, &mut edits) {
        Ok(()) => {
            record_users(c.shard, &edits);
            Ok(edits.parameters)
        }
        Err(error) if needs_file => Err(error),
        Err(_) => Ok(Values::new()),
    }
}

/// Applies `edits` to the file, and removes those from them that the file cannot take.
fn write(c: &Context<'_>, edits: &mut Edits) -> Result<(), RewriteError> {
    let server = c.shard.settings.redis_server.as_ref();
    let path = server.and_then(|it| it.rewritten_file.as_ref()).ok_or(RewriteError::NoFile)?;
    let text = c.node.read_file(path)?;
    // A second definition of a user would stop the next start.
    let is_foreign =
        |name: &[u8]| configured(c.shard, name).is_some() && !defines_user(&text, name);
    for (name, _) in edits.users.extract_if(.., |name, _| is_foreign(name)) {
        if name == DEFAULT_USER && has_new_login(c.shard) || !can_store(c.shard) {
            return Err(RewriteError::ForeignUser);
        }
    }
    if !edits.parameters.is_empty() || !edits.users.is_empty() {
        c.node.replace_file(path, &edits.apply(&text))?;
    }
    Ok(())
}

/// Checks that a restart with the ACL file `text` would keep the default user's login.
fn check_acl_file(shard: &Shard, text: &[u8]) -> Result<(), RewriteError> {
    let users = ConfiguredUsers::parse(text, &shard.settings).map_err(|_| RewriteError::AclFile)?;
    let restarted = users.effective_default(&shard.settings);
    restarted.has_same_login(shard.users.default_user()).then_some(()).ok_or(RewriteError::AclFile)
}

/// The user `name` as the configuration last defined it.
fn configured(shard: &Shard, name: &[u8]) -> Option<User> {
    User::decode(name, shard.store.catalog.get(Section::Setting, &[CONFIGURED, name].concat())?)
        .ok()
}

/// The default user that the configuration and `requirepass` result in.
fn configured_default(shard: &Shard) -> User {
    let derived = || ConfiguredUsers::default().effective_default(&shard.settings);
    configured(shard, DEFAULT_USER).unwrap_or_else(derived)
}

/// Whether the default user logs in differently than the configuration says.
fn has_new_login(shard: &Shard) -> bool {
    !configured_default(shard).has_same_login(shard.users.default_user())
}

/// The users that differ from the configuration, each with the arguments of its `user` directive.
fn changed_users(shard: &Shard) -> impl Iterator<Item = (Vec<u8>, Vec<Vec<u8>>)> {
    let markers = shard.store.catalog.iter(Section::Setting);
    let mut names: BTreeSet<_> = markers.filter_map(|it| it.0.strip_prefix(CONFIGURED)).collect();
    names.extend(shard.users.all().into_iter().map(|user| &*user.name));
    names.into_iter().filter_map(|name| {
        let is_default = name == DEFAULT_USER;
        let old = is_default.then(|| configured_default(shard)).or_else(|| configured(shard, name));
        let args = shard.users.get(name).map(|user| user.file_args()).unwrap_or_default();
        let has_changed = args != old.map(|user| user.file_args()).unwrap_or_default();
        // The file quotes an argument with blanks.
        has_changed.then(|| (name.to_vec(), plain_words(&args).unwrap_or(args)))
    })
}

/// Records the written users as configured, so that a restart keeps later changes of ACL SETUSER.
fn record_users(shard: &mut Shard, edits: &Edits) {
    for (name, args) in &edits.users {
        let mut parsed = ConfiguredUsers::default();
        let added = parsed.add(args.iter().map(Vec::as_slice), &shard.settings);
        let body = added.ok().and_then(|()| parsed.0.remove(name)).unwrap_or_default();
        shard.define(Section::Setting, &[CONFIGURED, name].concat(), &body);
    }
}
