//! Reads the entries of a Secret as API keys and as users.

use std::collections::BTreeMap;
use std::fmt;

use crate::{ApiKeys, Users};

/// The entry of a Secret that holds its htpasswd file.
pub const HTPASSWD: &str = "htpasswd";
/// The entry in which the Secrets of Ingresses hold their htpasswd file.
const INGRESS_HTPASSWD: &str = "auth";

/// The hashes of the API keys and passwords in one Secret.
#[derive(Default)]
pub struct Credentials {
    /// The Secret's entries as API keys, except for its htpasswd file.
    pub api_keys: ApiKeys,
    /// Errors for the Secret's entries that cannot be used as API keys.
    pub key_errors: Vec<EntryError>,
    /// The users of the Secret's htpasswd file.
    pub users: Users,
    /// Errors for the lines of the Secret's htpasswd file that cannot be used.
    pub user_errors: Vec<EntryError>,
}

/// Why an entry of a Secret cannot be used. The messages contain no key and no hash.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The API key of the named consumer is empty.
    #[error("the key of {} is empty", .0.escape_debug())]
    EmptyKey(String),
    /// The API key of the named consumer begins with `sha256:` but is not a valid digest.
    #[error("the key of {}: expected 64 hexadecimal digits after sha256:", .0.escape_debug())]
    Digest(String),
    /// The entry of `data` with this name cannot be decoded.
    #[error("data.{}: expected base64; stringData has plain text", .0.escape_debug())]
    NotBase64(String),
    /// Two consumers have the same key.
    #[error("{} and {} have the same key", .0.escape_debug(), .1.escape_debug())]
    SharedKey(String, String),
    /// The Secret has no htpasswd file.
    #[error("there is no key {HTPASSWD}")]
    NoFile,
    /// The line with this number has no supported hash.
    #[error(
        "line {0} of {HTPASSWD}: expected USER:HASH with bcrypt of cost 4 to 17 or apr1, as \
         `htpasswd -B` writes it"
    )]
    PasswordHash(usize),
    /// The line with this number names the user of an earlier line.
    #[error("line {0} of {HTPASSWD}: an earlier line has this user")]
    RepeatedUser(usize),
}

impl Credentials {
    /// Hashes the entries of a Secret. Without an htpasswd file, entries whose values are password
    /// hashes count as users.
    #[must_use]
    pub fn read(entries: &BTreeMap<String, Vec<u8>>) -> Self {
        let mut read = Self { api_keys: ApiKeys::with_capacity(entries.len()), ..Self::default() };
        let file = [HTPASSWD, INGRESS_HTPASSWD].into_iter().find_map(|name| {
            let (users, errors) = Users::parse(entries.get(name)?);
            (name == HTPASSWD || !users.is_empty()).then_some((name, users, errors))
        });
        for (name, value) in entries {
            let is_user = match &file {
                Some((file_name, ..)) => name == file_name,
                None => {
                    str::from_utf8(value).is_ok_and(|hash| read.users.insert(name, hash.trim()))
                }
            };
            if !is_user {
                read.key_errors.extend(read.api_keys.insert(name, value).err());
            }
        }
        match file {
            Some((_, users, errors)) => (read.users, read.user_errors) = (users, errors),
            None if read.users.is_empty() => {
                let errors = entries.get(INGRESS_HTPASSWD).map(|file| Users::parse(file).1);
                read.user_errors
                    .push(errors.into_iter().flatten().next().unwrap_or(EntryError::NoFile));
            }
            None => {}
        }
        read
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(***)")
    }
}
