//! Users that `corelane redis-server` reads from `user` directives and from an ACL file.

use std::collections::BTreeMap;

use store::config_text;

use super::{DEFAULT_USER, MAX_RULE_BYTES, MAX_USERS, User};
use crate::settings::Settings;

/// Why the definition of a user is invalid. No message repeats a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The line has no `user` keyword, or no valid name.
    #[error("expected `user NAME RULE...`")]
    Syntax,
    /// An earlier line defines the same user.
    #[error("duplicate user '{0}'")]
    Duplicate(String),
    /// ACL SETUSER would reject a rule.
    #[error("error in rule {number} of the user: {reason}")]
    Rule {
        /// The position of the invalid rule in the user's definition, counted from 1.
        number: usize,
        /// The error text of ACL SETUSER.
        reason: String,
    },
    /// A selector lacks its closing parenthesis.
    #[error("unmatched parenthesis in a selector")]
    Parenthesis,
    /// There are too many ACL users, or one user's rules are too large.
    #[error("a node has at most {MAX_USERS} users, each with 1 MiB of rules")]
    TooLarge,
}

/// The ACL users that a Redis configuration or ACL file defines, by name, each encoded for storage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfiguredUsers(pub(crate) BTreeMap<Vec<u8>, Vec<u8>>);

/// Joins the ACL SETUSER arguments from an opening to a closing parenthesis into one selector rule.
/// If a selector is never closed, the error holds its start.
pub(crate) fn join_selectors<'a>(
    args: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<Vec<u8>>, &'a [u8]> {
    let (mut rules, mut open) = (Vec::<Vec<u8>>::new(), None);
    for arg in args {
        match rules.last_mut().filter(|_| open.is_some()) {
            Some(selector) => selector.extend([b" ", arg].concat()),
            None => {
                rules.push(arg.to_vec());
                open = arg.starts_with(b"(").then_some(arg);
            }
        }
        open = open.filter(|_| !arg.ends_with(b")"));
    }
    open.map_or(Ok(rules), Err)
}

/// Splits the result of [`User::file_args`] into words without blanks. `None` if they would be read
/// as other rules, as with a `)` at the end of a pattern within a selector.
pub(crate) fn plain_words(args: &[Vec<u8>]) -> Option<Vec<Vec<u8>>> {
    let (name, rules) = args.split_first()?;
    let words = || rules.iter().flat_map(|rule| rule.split(u8::is_ascii_whitespace));
    let is_exact = !name.is_empty() && join_selectors(words()).is_ok_and(|read| read == rules);
    is_exact.then(|| [name.clone()].into_iter().chain(words().map(Vec::from)).collect())
}

impl ConfiguredUsers {
    /// Parses an ACL file.
    ///
    /// # Errors
    /// The number of the first invalid line, and its error.
    pub fn parse(text: &[u8], settings: &Settings) -> Result<Self, (usize, UserError)> {
        let mut users = Self::default();
        for (number, line) in config_text::lines(text) {
            let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            match words.next() {
                Some(keyword) if keyword.eq_ignore_ascii_case(b"user") => {
                    users.add(words, settings)
                }
                _ => Err(UserError::Syntax),
            }
            .map_err(|error| (number, error))?;
        }
        Ok(users)
    }

    /// Adds a user from its name and rules.
    ///
    /// # Errors
    /// See [`UserError`].
    pub fn add<'a>(
        &mut self,
        mut words: impl Iterator<Item = &'a [u8]>,
        settings: &Settings,
    ) -> Result<(), UserError> {
        let is_valid = |name: &&[u8]| !name.iter().any(|it| it.is_ascii_whitespace() || *it == 0);
        let name = words.next().filter(is_valid).ok_or(UserError::Syntax)?;
        let mut user = User::new(name, settings.acl.all_channels);
        let rules = join_selectors(words).map_err(|_| UserError::Parenthesis)?;
        if rules.iter().map(Vec::len).sum::<usize>() > MAX_RULE_BYTES || self.0.len() == MAX_USERS {
            return Err(UserError::TooLarge);
        }
        for (number, rule) in (1..).zip(rules) {
            let applied = user.apply(&rule, settings.acl.all_channels);
            applied.map_err(|error| UserError::Rule { number, reason: error.to_string() })?;
        }
        if name == DEFAULT_USER {
            user.replace_requirepass(settings);
        }
        match self.0.insert(name.to_vec(), user.encode()) {
            Some(_) => Err(UserError::Duplicate(String::from_utf8_lossy(name).into())),
            None => Ok(()),
        }
    }

    /// The default user that this configuration and `requirepass` result in.
    pub(crate) fn effective_default(&self, settings: &Settings) -> User {
        let derived = || User::initial_default().with_requirepass(settings);
        self.default_user().unwrap_or_else(derived)
    }

    /// The default user, if the configuration defines it.
    pub(crate) fn default_user(&self) -> Option<User> {
        User::decode(DEFAULT_USER, self.0.get(DEFAULT_USER)?).ok()
    }
}
