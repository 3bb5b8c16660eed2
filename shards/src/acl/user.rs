//! A user: flags, passwords and selectors, and their stored form.

use std::sync::Arc;

use sha2::{Digest, Sha256};
use store::journal::{Bytes, put_string, take_string};

use super::{DEFAULT_USER, RuleError, Selector};
use crate::settings::Settings;

type PasswordHash = [u8; 32];

fn hash(password: &[u8]) -> PasswordHash {
    Sha256::digest(password).into()
}

fn parse_hash(text: &[u8]) -> Result<PasswordHash, RuleError> {
    // Redis accepts only lowercase digits.
    let is_lowercase = !text.iter().any(u8::is_ascii_uppercase);
    hex::FromHex::from_hex(text).ok().filter(|_| is_lowercase).ok_or(RuleError::InvalidHash)
}

/// The passwords that a user accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    /// Whether any password is accepted.
    pub(crate) nopass: bool,
    pub(crate) hashes: Vec<PasswordHash>,
}

impl Credentials {
    fn add(&mut self, hash: PasswordHash) {
        if !self.hashes.contains(&hash) {
            self.hashes.push(hash);
        }
        self.nopass = false;
    }

    fn remove(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let position = self.hashes.iter().position(|known| *known == hash);
        self.hashes.remove(position.ok_or(RuleError::NoSuchPassword)?);
        Ok(())
    }
}

/// An ACL user.
#[derive(Clone, Debug)]
pub struct User {
    /// The name for AUTH.
    pub name: Arc<[u8]>,
    is_enabled: bool,
    /// The `skip-sanitize-payload` flag. It is only reported by ACL GETUSER and ACL LIST: RESTORE
    /// validates every payload.
    skips_sanitization: bool,
    pub(crate) credentials: Credentials,
    /// The user's selectors, starting with the root selector.
    pub(crate) selectors: Vec<Selector>,
    /// For the default user: the hash of the `requirepass` value at the time when ACL SETUSER gave
    /// the user its own passwords. `None` while `requirepass` is still the password.
    replaced_requirepass: Option<PasswordHash>,
}

impl User {
    /// Creates a disabled ACL user without permissions. `all_channels` allows all Pub/Sub channels,
    /// as set by `acl-pubsub-default`.
    pub(crate) fn new(name: &[u8], all_channels: bool) -> Self {
        Self {
            name: name.into(),
            is_enabled: false,
            skips_sanitization: false,
            credentials: Credentials::default(),
            selectors: vec![Selector::new(all_channels)],
            replaced_requirepass: None,
        }
    }

    /// The default user of a new node.
    pub(super) fn initial_default() -> Self {
        let mut user = Self::new(DEFAULT_USER, true);
        for rule in [&b"on"[..], b"~*", b"+@all"] {
            let applied = user.apply(rule, true);
            debug_assert!(applied.is_ok(), "the rules are valid");
        }
        user
    }

    /// Returns the effective default user. If `requirepass` has changed since ACL SETUSER set the
    /// user's passwords, it overrides them, so that an operator can always log in with it.
    pub(super) fn with_requirepass(mut self, settings: &Settings) -> Self {
        let (is_empty, current) = (settings.requirepass.is_empty(), hash(&settings.requirepass));
        let keeps_own = self.replaced_requirepass.is_some_and(|old| is_empty || old == current)
            && !(self.credentials.nopass && settings.needs_password());
        if !keeps_own {
            let hashes = if is_empty { Vec::new() } else { vec![current] };
            self.credentials = Credentials { nopass: is_empty, hashes };
            self.replaced_requirepass = None;
        }
        self
    }

    /// Records that the default user's own passwords now take the place of the current
    /// `requirepass` value.
    pub(crate) fn replace_requirepass(&mut self, settings: &Settings) {
        self.replaced_requirepass = Some(hash(&settings.requirepass));
    }

    /// Returns a copy of the default user in which the current `requirepass` replaces the passwords
    /// set by ACL SETUSER; `None` if it has no such passwords. The new password is stored with the
    /// user, because a value from CONFIG SET is lost on restart, which would leave the node without
    /// a password.
    pub(crate) fn with_rotated_password(&self, settings: &Settings) -> Option<Self> {
        self.replaced_requirepass?;
        let mut user =
            Self { replaced_requirepass: None, ..self.clone() }.with_requirepass(settings);
        if !settings.requirepass.is_empty() {
            user.replace_requirepass(settings);
        }
        Some(user)
    }

    /// Replaces the default user's passwords with those of `other`.
    pub(super) fn take_passwords_of(&mut self, other: &Self) {
        self.credentials.clone_from(&other.credentials);
        self.replaced_requirepass = other.replaced_requirepass;
    }

    /// Applies one rule of ACL SETUSER. A selector in parentheses is one rule.
    pub(crate) fn apply(&mut self, rule: &[u8], all_channels: bool) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"" => {}
            b"on" => self.is_enabled = true,
            b"off" => self.is_enabled = false,
            b"sanitize-payload" => self.skips_sanitization = false,
            b"skip-sanitize-payload" => self.skips_sanitization = true,
            b"nopass" => self.credentials = Credentials { nopass: true, hashes: Vec::new() },
            b"resetpass" => self.credentials = Credentials::default(),
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => {
                let replaced_requirepass = self.replaced_requirepass;
                *self = Self { replaced_requirepass, ..Self::new(&self.name, all_channels) };
            }
            [b'>', ..] => self.credentials.add(hash(&rule[1..])),
            [b'#', ..] => self.credentials.add(parse_hash(&rule[1..])?),
            [b'<', ..] => self.credentials.remove(hash(&rule[1..]))?,
            [b'!', ..] => self.credentials.remove(parse_hash(&rule[1..])?)?,
            [b'(', .., b')'] => {
                let mut selector = Selector::new(all_channels);
                let words = rule[1..rule.len() - 1].split(u8::is_ascii_whitespace);
                words.filter(|word| !word.is_empty()).try_for_each(|word| selector.apply(word))?;
                self.selectors.push(selector);
            }
            _ => self.selectors[0].apply(rule)?,
        }
        Ok(())
    }

    /// Whether AUTH succeeds. Only hashes are compared, so timing reveals nothing about a password.
    pub(crate) fn accepts(&self, password: &[u8]) -> bool {
        let Credentials { nopass, hashes } = &self.credentials;
        self.is_enabled && (*nopass || hashes.contains(&hash(password)))
    }

    /// Whether the user is `on`.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether the user is enabled and needs no password. If that holds for the default user, new
    /// connections are authenticated automatically.
    pub fn is_open(&self) -> bool {
        self.is_enabled && self.credentials.nopass
    }

    /// Whether the user has the `nopass` rule.
    pub fn has_no_password(&self) -> bool {
        self.credentials.nopass
    }

    /// Whether both users accept the same passwords.
    pub(crate) fn has_same_login(&self, other: &Self) -> bool {
        (self.is_enabled, &self.credentials) == (other.is_enabled, &other.credentials)
    }

    /// Whether the user may run every request.
    pub fn is_unrestricted(&self) -> bool {
        self.selectors[0].is_unrestricted()
    }

    /// The flags as ACL GETUSER shows them.
    pub(crate) fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_enabled { "on" } else { "off" }];
        flags.extend(self.credentials.nopass.then_some("nopass"));
        flags.push(if self.skips_sanitization {
            "skip-sanitize-payload"
        } else {
            "sanitize-payload"
        });
        flags
    }

    fn rules(&self, of_selector: fn(&Selector) -> Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut rules: Vec<Vec<u8>> = self.flags().into_iter().map(Vec::from).collect();
        rules.extend(
            self.credentials.hashes.iter().map(|hash| format!("#{}", hex::encode(hash)).into()),
        );
        rules.extend(of_selector(&self.selectors[0]));
        let enclose = |selector| [&b"("[..], &of_selector(selector).join(&b' '), b")"].concat();
        rules.extend(self.selectors[1..].iter().map(enclose));
        rules
    }

    /// The user's line of ACL LIST.
    pub(crate) fn describe(&self) -> Vec<u8> {
        [&b"user "[..], &self.name, b" ", &self.rules(Selector::rules).join(&b' ')].concat()
    }

    /// The name and the rules for the user's line in a file. A selector is one rule. `alldbs` is
    /// omitted, since it is the default and Redis rejects it.
    pub(crate) fn file_args(&self) -> Vec<Vec<u8>> {
        let rules = self.rules(|selector| {
            selector.stored_rules().into_iter().filter(|rule| rule != b"alldbs").collect()
        });
        [self.name.to_vec()].into_iter().chain(rules).collect()
    }

    /// Encodes the user for storage, as described in docs/internals/storage-format.md.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        put_string(&mut body, self.replaced_requirepass.as_ref().map_or(&[][..], |hash| hash));
        self.rules(Selector::stored_rules).iter().for_each(|rule| put_string(&mut body, rule));
        body
    }

    /// Decodes a user that [`Self::encode`] has encoded.
    pub(crate) fn decode(name: &[u8], body: &[u8]) -> Result<Self, RuleError> {
        let (mut user, mut body) = (Self::new(name, false), Bytes(body));
        user.replaced_requirepass = take_string(&mut body).and_then(|hash| hash.try_into().ok());
        while !body.0.is_empty() {
            user.apply(take_string(&mut body).ok_or(RuleError::Syntax)?, false)?;
        }
        Ok(user)
    }
}
