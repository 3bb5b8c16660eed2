//! The authenticated caller of a request: its consumer name and its claims.

#![forbid(unsafe_code)]

/// The JWT claims whose value is a space-separated list (RFC 8693 section 4.2).
const WORD_LISTS: [&[u8]; 2] = [b"scope", b"scp"];

/// The identity of a request without credentials.
pub static ANONYMOUS: Identity = Identity {
    is_authenticated: false,
    consumer: Vec::new(),
    claims: Pairs(Vec::new()),
    headers: Pairs(Vec::new()),
};

/// The result of authenticating a request. Its buffers are reused between requests.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    is_authenticated: bool,
    consumer: Vec<u8>,
    /// The claims of the request's token. A list has one pair for each element.
    pub claims: Pairs,
    /// The headers from a forward authentication service, which replace the client's own.
    pub headers: Pairs,
}

/// A list of name-value pairs in one buffer. Each name and value is prefixed with its 32-bit
/// length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pairs(Vec<u8>);

impl Identity {
    /// Whether an authentication method has accepted the request.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    /// The name of the authenticated caller: the token's subject, the API key's name or the user
    /// name. Empty if there is none.
    #[must_use]
    pub fn consumer(&self) -> &[u8] {
        &self.consumer
    }

    /// Records a successful authentication. If there are several, the first consumer name is kept,
    /// so that sending extra credentials cannot evade that consumer's rate limit.
    pub fn authenticate(&mut self, consumer: &[u8]) {
        self.is_authenticated = true;
        if self.consumer.is_empty() {
            self.consumer.extend_from_slice(consumer);
        }
    }

    /// The value of a claim, or each element if it is a list.
    pub fn claim<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        self.claims.iter().filter(move |(own, _)| *own == name).map(|(_, value)| value)
    }

    /// Whether a claim equals `expected` or is a list with it. A missing claim equals the empty text.
    #[must_use]
    pub fn has_claim(&self, name: &[u8], expected: &[u8]) -> bool {
        let has_word = |value: &[u8]| {
            WORD_LISTS.contains(&name) && value.split(|byte| *byte == b' ').any(|it| it == expected)
        };
        if expected.is_empty() {
            return self.claim(name).all(<[u8]>::is_empty);
        }
        self.claim(name).any(|value| value == expected || has_word(value))
    }

    /// The values of a header from a forward authentication service.
    pub fn header<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a [u8]> {
        let named = self.headers.iter().filter(move |(own, _)| own.eq_ignore_ascii_case(name));
        named.map(|(_, value)| value)
    }

    /// Makes the identity anonymous, and keeps its buffers.
    pub fn clear(&mut self) {
        self.is_authenticated = false;
        self.consumer.clear();
        self.claims.clear();
        self.headers.clear();
    }
}

impl Pairs {
    /// Appends a name with its value.
    pub fn push(&mut self, name: &[u8], value: &[u8]) {
        for text in [name, value] {
            self.0.extend_from_slice(&(text.len() as u32).to_le_bytes());
            self.0.extend_from_slice(text);
        }
    }

    /// The names and values in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.0[..];
        let mut next = move || {
            let (len, tail) = rest.split_first_chunk()?;
            let (text, tail) = tail.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            rest = tail;
            Some(text)
        };
        std::iter::from_fn(move || Some((next()?, next()?)))
    }

    /// Replaces all pairs with those of `other`, reusing the buffer.
    pub fn copy_from(&mut self, other: &Self) {
        self.0.clone_from(&other.0);
    }

    /// The number of bytes that the encoded names and values occupy.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Removes all pairs.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_consumer_stays() {
        let mut identity = Identity::default();
        for consumer in ["", "ann", "ben"] {
            identity.authenticate(consumer.as_bytes());
        }
        assert_eq!(identity.consumer(), b"ann");
    }

    #[test]
    fn claims_match_elements_and_scope_words() {
        let mut identity = Identity::default();
        for (name, value) in [("roles", "a"), ("roles", "b c"), ("scope", "read write")] {
            identity.claims.push(name.as_bytes(), value.as_bytes());
        }
        let has = |name: &str, value: &str| identity.has_claim(name.as_bytes(), value.as_bytes());
        assert!(has("roles", "a") && has("roles", "b c") && has("scope", "write"));
        assert!(!has("roles", "b") && !has("scope", "rea") && !has("Roles", "a"));
        assert!(has("plan", "") && !has("roles", ""));
    }
}
