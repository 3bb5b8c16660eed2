//! ACL LOAD and ACL SAVE, and the users that `corelane redis-server` reads from its files.
//!
//! The node persists each `user` directive that it has applied. A restart therefore keeps changes
//! made by ACL SETUSER unless the directive has changed since, and removes users whose directive is
//! gone. An ACL file replaces all users, as in Redis.
#![forbid(unsafe_code)]

use std::path::PathBuf;

use base::room::{self, Need};
use store::Section;
use store::config_text::{self, MAX_FILE_BYTES};

use crate::acl::DEFAULT_USER;
use crate::acl::file::{ConfiguredUsers, plain_words};
use crate::command::{CommandError, Context, NodeApi, Shard};

/// Name prefix of the stored entries in [`Section::Setting`] that record ACL users as a
/// configuration file defined them.
pub(super) const CONFIGURED: &[u8] = b"user ";
/// The copies of a rule's text on one shard: parsed, encoded, stored twice, and in the journal's buffer.
const TEXT_COPIES: usize = 8;

fn acl_file(c: &Context<'_>) -> Result<PathBuf, CommandError> {
    c.shard.settings.redis_server.as_ref().and_then(|it| it.acl_file.clone()).ok_or(CommandError::Text(
        "ERR This instance is not configured to use an ACL file. You may want to specify users via \
         the ACL SETUSER command and then issue a CONFIG REWRITE (assuming you have a configuration \
         file set) in order to store users in the configuration.",
    ))
}

/// The estimated memory that ACL LOAD takes on all shards, each of which reads and parses the file.
/// It is 0 for a small file, since that must be able to revoke rights on a full node.
pub(in crate::command) fn load_bytes(shard: &Shard, node: &dyn NodeApi) -> usize {
    /// The memory that each shard may take for a small file, however many shards there are.
    const MIN_SMALL_BYTES: usize = 128 << 10;

    let server = shard.settings.redis_server.as_ref();
    let Some(path) = server.and_then(|it| it.acl_file.as_ref()) else { return 0 };
    let shards = usize::from(shard.partition.shards());

    // Half a unit is the reserve of the commands that run on a full node.
    let small_bytes = MIN_SMALL_BYTES.max(room::unit() / 2 / shards);

    // A file whose text alone does not fit is not even read.
    let file_bytes = node.file_bytes(path).unwrap_or(0).min(MAX_FILE_BYTES as u64) as usize;
    if file_bytes > small_bytes && !room::has(Need::Buffer, file_bytes) {
        return shards * TEXT_COPIES * file_bytes;
    }

    // The command itself reports an unreadable file.
    let bytes = node.read_file(path).map_or(0, |text| parsed_bytes(&text));
    if bytes > small_bytes { shards * bytes } else { 0 }
}

/// The estimated memory that ACL SAVE or CONFIG REWRITE takes for the text of all users. It is 0 for a
/// small text, since a full node must be able to save that rights were revoked.
pub(in crate::command) fn save_bytes(shard: &Shard) -> usize {
    /// The memory of a user's line, besides the copies of its rules.
    const LINE_BYTES: usize = 512;

    if shard.settings.redis_server.is_none() {
        return 0;
    }

    let users = shard.store.catalog.iter(Section::User);
    let bytes =
        users.map(|(name, body)| LINE_BYTES + TEXT_COPIES * (name.len() + body.len())).sum();

    if bytes > room::unit() / 2 { bytes } else { 0 }
}

/// The estimated memory of one shard's users from the `text` of an ACL file.
pub(in crate::command) fn parsed_bytes(text: &[u8]) -> usize {
    /// The memory of a user or a further selector, which has a flag for each command.
    const SELECTOR_BYTES: usize = 1_536;
    /// The memory of a password, of which each copy is a hash in hexadecimal digits.
    const PASSWORD_BYTES: usize = 512;
    const RULE_BYTES: usize = 96;

    let word_bytes = |word: &[u8]| match word.first() {
        None => 0,
        Some(b'(') => SELECTOR_BYTES,
        Some(b'>') => PASSWORD_BYTES,
        Some(_) => RULE_BYTES + TEXT_COPIES * word.len(),
    };
    let user_bytes = |line: &[u8]| {
        SELECTOR_BYTES + line.split(u8::is_ascii_whitespace).map(word_bytes).sum::<usize>()
    };

    text.len() + config_text::lines(text).map(|(_, line)| user_bytes(line)).sum::<usize>()
}

pub(crate) fn load(c: &mut Context<'_>) -> Result<(), CommandError> {
    let path = acl_file(c)?;
    let name = path.display();
    let text = c.node.read_file(&path).map_err(|error| {
        CommandError::Other(format!("ERR Error loading ACLs, opening file '{name}': {error}"))
    })?;
    let users = ConfiguredUsers::parse(&text, &c.shard.settings).map_err(|(line, error)| {
        CommandError::Other(format!(
            "ERR {name}:{line}: {error}. WARNING: ACL errors detected, no change to the previously \
             active ACL rules was performed"
        ))
    })?;
    let removed = c.shard.apply_configured_users(&users, true);
    removed.iter().for_each(|name| super::acl::close_clients(c, |it| it.username() == name));
    for name in users.0.keys() {
        super::acl::close_denied_subscribers(c, name);
    }
    c.reply.ok();
    crate::command::audit::record(c);
    Ok(())
}

pub(crate) fn save(c: &mut Context<'_>) -> Result<(), CommandError> {
    let path = acl_file(c)?;
    let failed = |reason: String| {
        CommandError::Other(format!("ERR There was an error trying to save the ACLs: {reason}"))
    };
    let mut text = Vec::new();
    for user in c.shard.users.all() {
        let words = plain_words(&user.file_args()).ok_or_else(|| {
            failed(format!(
                "an ACL file has no quotes, which user '{}' needs for a blank in a rule, or for a ')' within a selector",
                user.name.escape_ascii()
            ))
        })?;
        text.extend([&b"user "[..], &words.join(&b' '), b"\n"].concat());
    }
    c.node.replace_file(&path, &text).map_err(|error| failed(error.to_string()))?;
    c.reply.ok();
    Ok(())
}

impl Shard {
    /// Stores the ACL users from a Redis configuration or ACL file, and returns the names of the
    /// users that this removed. If `replaces_all` is set, all earlier changes by ACL SETUSER are
    /// discarded.
    pub(in crate::command) fn apply_configured_users(
        &mut self,
        users: &ConfiguredUsers,
        replaces_all: bool,
    ) -> Vec<Vec<u8>> {
        let catalog = &self.store.catalog;
        let configured =
            catalog.iter(Section::Setting).filter_map(|it| it.0.strip_prefix(CONFIGURED));
        let stored = catalog.iter(Section::User).map(|(name, _)| name).filter(|_| replaces_all);
        let gone = configured.chain(stored).filter(|name| !users.0.contains_key(*name));
        let mut removed: Vec<Vec<u8>> = gone.map(Vec::from).collect();
        let definitions = users.0.iter().map(|(name, body)| (name, body.as_slice()));
        for (name, body) in definitions.chain(removed.iter().map(|name| (name, &[][..]))) {
            let marker = [CONFIGURED, name].concat();
            let has =
                |section, name| self.store.catalog.get(section, name).unwrap_or_default() == body;
            if !has(Section::Setting, &marker) || replaces_all && !has(Section::User, name) {
                self.define(Section::User, name, body);
                self.define(Section::Setting, &marker, body);
            }
        }
        removed.retain(|name| name != DEFAULT_USER);
        removed
    }
}
