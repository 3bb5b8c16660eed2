//! ACL users: their rules, the permission check, and the log of denied requests.
//!
//! Users are stored in the [catalog](store::Catalog), alongside function libraries. A shard
//! checks the commands of its own clients before it routes them, so the shard that owns a key does
//! not check again.

#![forbid(unsafe_code)]

mod check;
pub mod file;
mod log;
mod selector;
#[cfg(test)]
mod tests;
mod user;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use check::{Denial, Reason, Request};
pub(crate) use log::AclLog;
pub use log::LogEntry;
pub use selector::is_unsupported_command;
pub(crate) use selector::{Selector, categories, is_in_category};
pub use user::User;

use crate::settings::Settings;

/// The user of connections that have not authenticated as another one.
pub const DEFAULT_USER: &[u8] = b"default";
/// The unrestricted internal ACL user of the node's own connections, which write the RDB file
/// (`dbfilename`) and copy users, functions and scripts between primaries. No client can define it
/// or authenticate as it.
pub const BACKUP_USER: &[u8] = b"backup\0";
/// Maximum number of users on a node, including the default user.
pub const MAX_USERS: usize = 10_000;
/// Maximum size of one user's stored rules.
pub const MAX_RULE_BYTES: usize = 1 << 20;

/// Why a rule of ACL SETUSER is invalid. The texts are Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    UnknownName,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not \
         have any effect. Try 'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does \
         not have any effect. Try 'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal \
         characters"
    )]
    InvalidHash,
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstArgOfSubcommand,
    #[error("The provided database ID is out of range")]
    DatabaseRange,
}

/// The parsed users of a node.
#[derive(Debug)]
pub struct Users {
    /// The stored ACL users by name, without the default user.
    named: BTreeMap<Arc<[u8]>, Arc<User>>,
    /// The default user as stored, if ACL SETUSER has changed it.
    stored_default: Option<User>,
    /// The default user in force, which also depends on `requirepass`.
    default: Arc<User>,
    /// The internal user [`BACKUP_USER`], under which the node reads its own keys to write an RDB
    /// file.
    backup: Arc<User>,
}

impl Users {
    /// Creates a user list that contains only the default user.
    pub fn new(settings: &Settings) -> Self {
        // A configured default user must already protect the node while its keys are loaded.
        let stored_default = settings.redis_server.as_ref().and_then(|it| it.users.default_user());
        let default = stored_default.clone().unwrap_or_else(User::initial_default);
        let default = Arc::new(default.with_requirepass(settings));
        // It has no password, so AUTH always fails.
        let backup = Arc::new(User::initial_default());
        Self { named: BTreeMap::new(), stored_default, default, backup }
    }

    /// The user with this name.
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        match name {
            DEFAULT_USER => Some(&self.default),
            BACKUP_USER => Some(&self.backup),
            _ => self.named.get(name),
        }
    }

    /// The default user.
    pub fn default_user(&self) -> &Arc<User> {
        &self.default
    }

    /// The default user as it is stored, without `requirepass`.
    pub(crate) fn stored_default(&self) -> Option<&User> {
        self.stored_default.as_ref()
    }

    /// All users, sorted by name.
    pub(crate) fn all(&self) -> Vec<&Arc<User>> {
        let mut all: Vec<_> = self.named.values().chain([&self.default]).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The number of users.
    pub(crate) fn count(&self) -> usize {
        self.named.len() + 1
    }

    /// Whether ACL checks are needed at all: a user other than `default` exists, or the default
    /// user is restricted.
    pub(crate) fn are_in_use(&self) -> bool {
        !self.named.is_empty() || !self.default.is_unrestricted()
    }

    /// Adds, replaces or removes a user.
    pub(crate) fn set(&mut self, name: &[u8], user: Option<User>, settings: &Settings) {
        match user {
            user if name == DEFAULT_USER => {
                self.stored_default = user;
                self.apply_settings(settings);
            }
            Some(user) => drop(self.named.insert(user.name.clone(), Arc::new(user))),
            None => drop(self.named.remove(name)),
        }
    }

    /// Ends a stored `nopass` of the default user if the node has started with a password for it.
    /// Returns whether it did.
    pub(crate) fn restore_password(&mut self, settings: &Settings) -> bool {
        let configured = Self::new(settings).default;
        let stored = self.stored_default.as_mut().filter(|it| it.has_no_password());
        let Some(stored) = stored.filter(|_| !configured.has_no_password()) else { return false };
        stored.take_passwords_of(&configured);
        self.apply_settings(settings);
        true
    }

    /// Whether a restart with `settings` would keep the default user's login.
    pub(crate) fn keeps_login(&self, settings: &Settings) -> bool {
        let mut restarted = Self::new(settings);
        restarted.set(DEFAULT_USER, self.stored_default.clone(), settings);
        restarted.restore_password(settings);
        restarted.default.has_same_login(&self.default)
    }

    /// Gives the default user the current `requirepass`.
    pub(crate) fn apply_settings(&mut self, settings: &Settings) {
        let stored = self.stored_default.clone().unwrap_or_else(User::initial_default);
        self.default = Arc::new(stored.with_requirepass(settings));
    }
}
