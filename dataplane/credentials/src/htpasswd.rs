//! The users of an htpasswd file, and the two password hashes that it may have: bcrypt and apr1.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};
use md5::Md5;
use sha2::{Digest, Sha256};

use crate::EntryError;

/// The bcrypt costs that `htpasswd -B -C` accepts. A hash with the highest cost takes about ten
/// seconds.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=17;
const BCRYPT_BASE64: GeneralPurpose =
    GeneralPurpose::new(&BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));
/// Maximum password length that bcrypt uses. Further bytes are ignored.
const BCRYPT_KEY_BYTES: usize = 72;
const APR1: &str = "$apr1$";
/// Maximum length of `user:password`.
const MAX_CREDENTIALS_BYTES: usize = 768;

/// The users of one htpasswd file.
#[derive(Default)]
pub struct Users {
    by_name: BTreeMap<Box<str>, Arc<User>>,
    /// For each user, a decoy whose hash has the same cost but matches no password. Unknown user
    /// names are verified against one, so that timing does not reveal which names exist.
    decoys: Vec<Arc<User>>,
}

/// One user with the hash of its password.
pub struct User {
    /// The password hash as written in the htpasswd file.
    text: Box<str>,
    hash: PasswordHash,
    /// A fast digest of the password, cached after the first successful verification.
    verified: OnceLock<[u8; 32]>,
}

enum PasswordHash {
    Bcrypt { cost: u32, salt: [u8; 16], digest: [u8; 23] },
    Apr1 { salt: Box<str>, digest: Box<str> },
}

/// The decoded value of `Authorization: Basic`.
pub struct BasicCredentials {
    text: [u8; MAX_CREDENTIALS_BYTES],
    colon: usize,
    len: usize,
}

impl BasicCredentials {
    /// Decodes the text after the scheme (RFC 7617 section 2). `None` if it is malformed or too long.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let mut text = [0; MAX_CREDENTIALS_BYTES];
        let len = STANDARD.decode_slice(encoded, &mut text).ok()?;
        let colon = text[..len].iter().position(|byte| *byte == b':')?;
        // bcrypt treats a NUL as the end of the password, and repeats the bytes before it.
        (!text[..len].contains(&0)).then_some(Self { text, colon, len })
    }

    /// The user's name.
    #[must_use]
    pub fn user(&self) -> &[u8] {
        &self.text[..self.colon]
    }

    /// The password.
    #[must_use]
    pub fn password(&self) -> &[u8] {
        &self.text[self.colon + 1..self.len]
    }
}

impl Users {
    /// The user with this name.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(std::str::from_utf8(name).ok()?)
    }

    /// The user with this name, or else a stand-in that takes as long to reject any password, so that
    /// timing reveals no names. `None` if there are no users.
    #[must_use]
    pub fn get_or_decoy(&self, name: &[u8]) -> Option<&Arc<User>> {
        // Keyed by a secret hash, so that a name always has the same cost and no client can predict it.
        let [low, high, ..] = self.by_name.values().next()?.digest(name);
        let decoy = &self.decoys[usize::from(u16::from_le_bytes([low, high])) % self.decoys.len()];
        self.get(name).or(Some(decoy))
    }

    /// Whether there is no user.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// The users as an htpasswd file.
    #[must_use]
    pub fn to_file(&self) -> String {
        self.by_name.iter().map(|(name, user)| format!("{name}:{}\n", user.text)).collect()
    }

    /// Reads an htpasswd file. Unusable lines are left out and reported.
    pub(crate) fn parse(file: &[u8]) -> (Self, Vec<EntryError>) {
        let (mut users, mut errors) = (Self::default(), Vec::new());
        let file = String::from_utf8_lossy(crate::without_bom(file));
        for (line, number) in file.lines().map(str::trim).zip(1..) {
            let mut fields = line.split(':');
            let (name, hash) = (fields.next().unwrap_or_default(), fields.next());
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if users.by_name.contains_key(name) {
                errors.push(EntryError::RepeatedUser(number));
            } else if !hash.is_some_and(|hash| users.insert(name, hash)) {
                errors.push(EntryError::PasswordHash(number));
            }
        }
        (users, errors)
    }

    /// Adds a user. Returns `false` if `text` is not a supported password hash.
    pub(crate) fn insert(&mut self, name: &str, text: &str) -> bool {
        let Some(hash) = PasswordHash::parse(text).filter(|_| !name.is_empty()) else {
            return false;
        };
        let decoy = User { text: "".into(), hash: hash.decoy(), verified: OnceLock::new() };
        self.decoys.push(Arc::new(decoy));
        let user = User { text: text.into(), hash, verified: OnceLock::new() };
        self.by_name.insert(name.into(), Arc::new(user));
        true
    }
}

impl User {
    /// Whether this is a decoy that `Users::get_or_decoy` returned for an unknown user name. It
    /// matches no password.
    #[must_use]
    pub fn is_decoy(&self) -> bool {
        self.text.is_empty()
    }

    /// Whether [`Self::verify`] has accepted this password before. Fast, and never blocks.
    #[must_use]
    pub fn is_verified(&self, password: &[u8]) -> bool {
        let known = self.verified.get();
        known.is_some_and(|known| verify_slices_are_equal(known, &self.digest(password)).is_ok())
    }

    /// Whether `password` matches the user's hash. Takes milliseconds to seconds, unless the
    /// password has been verified before.
    #[must_use]
    pub fn verify(&self, password: &[u8]) -> bool {
        let is_right = self.is_verified(password) || self.hash.matches(password);
        if is_right {
            self.verified.get_or_init(|| self.digest(password));
        }
        is_right
    }

    fn digest(&self, password: &[u8]) -> [u8; 32] {
        Sha256::new_with_prefix(&*self.text).chain_update(password).finalize().into()
    }
}

impl PasswordHash {
    fn parse(text: &str) -> Option<Self> {
        if let Some(rest) = text.strip_prefix(APR1) {
            let (salt, digest) = rest.split_once('$')?;
            let is_valid = salt.len() <= 8 && digest.len() == 22;
            return is_valid.then(|| Self::Apr1 { salt: salt.into(), digest: digest.into() });
        }
        let rest = ["$2a$", "$2b$", "$2y$"].iter().find_map(|prefix| text.strip_prefix(prefix))?;
        let (cost, rest) = rest.split_once('$')?;
        let (salt, digest) = rest.split_at_checked(22)?;
        Some(Self::Bcrypt {
            cost: cost.parse().ok().filter(|cost| BCRYPT_COSTS.contains(cost))?,
            salt: BCRYPT_BASE64.decode(salt).ok()?.try_into().ok()?,
            digest: BCRYPT_BASE64.decode(digest).ok()?.try_into().ok()?,
        })
    }

    /// Returns a password hash that takes as long to verify as this one, but matches no password.
    fn decoy(&self) -> Self {
        match self {
            Self::Bcrypt { cost, .. } => {
                Self::Bcrypt { cost: *cost, salt: [0; 16], digest: [0; 23] }
            }
            Self::Apr1 { salt, .. } => Self::Apr1 { salt: salt.clone(), digest: "".into() },
        }
    }

    fn matches(&self, password: &[u8]) -> bool {
        match self {
            Self::Bcrypt { cost, salt, digest } => {
                let mut key = [password, &[0]].concat();
                key.truncate(BCRYPT_KEY_BYTES);
                let computed = bcrypt::bcrypt(*cost, *salt, &key);
                verify_slices_are_equal(&computed[..digest.len()], digest).is_ok()
            }
            Self::Apr1 { salt, digest } => {
                verify_slices_are_equal(&apr1(password, salt.as_bytes()), digest.as_bytes()).is_ok()
            }
        }
    }
}

/// Apache's variant of MD5-crypt. Returns the 22 characters after the salt.
fn apr1(password: &[u8], salt: &[u8]) -> Vec<u8> {
    let inner = Md5::digest([password, salt, password].concat());
    let mut first = Md5::new_with_prefix([password, APR1.as_bytes(), salt].concat());
    password.chunks(inner.len()).for_each(|chunk| first.update(&inner[..chunk.len()]));
    for bit in 0..usize::BITS - password.len().leading_zeros() {
        first.update(if password.len() >> bit & 1 == 1 { [0] } else { [password[0]] });
    }
    let mut digest = first.finalize();
    for round in 0..1_000 {
        let (start, end) =
            if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        let next = Md5::new_with_prefix(start).chain_update(salt).chain_update(middle);
        digest = next.chain_update(end).finalize();
    }
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const GROUPS: [&[usize]; 6] =
        [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let encode = |group: &[usize]| {
        let bits = group.iter().fold(0, |bits, at| bits << 8 | usize::from(digest[*at]));
        (0..=group.len()).map(move |n| ALPHABET[bits >> (6 * n) & 63])
    };
    GROUPS.into_iter().flat_map(encode).collect()
}
