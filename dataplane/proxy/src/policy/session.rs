//! Session persistence: a signed token sends all requests of a client to the same endpoint.
//!
//! A token is 80 hexadecimal digits, and contains no address. Every node with the same route and the
//! same [`SessionKey`] accepts it.
//!
//! ```text
//! endpoint ID (8 bytes) | created, Unix ms (8) | last used, Unix ms (8) | signature (16)
//! ```

#![forbid(unsafe_code)]

use base::time::Now;
use driver::net::endpoint::EndpointAddress;
use http_codec::write::{Scheme, decimal};
use routing::config::filters::SessionPersistence;
use routing::config::{BackendId, RuleId};
use sha2::{Digest, Sha256};

use crate::active_config::ActiveConfig;
use crate::backend::target::{AddressText, Target};
use crate::filter::PlanInputs;
use crate::observe::request_id::digits;
use crate::views::ClientRequest;

/// Number of times that a session token is renewed per idle timeout: it is renewed once its age
/// exceeds the timeout divided by this number.
const RENEWALS_PER_IDLE_TIMEOUT: u64 = 8;

/// The secret that signs session persistence tokens. If it is empty (the default), signatures
/// depend only on public names, and so can be forged.
#[derive(Clone, Default)]
pub struct SessionKey(pub Vec<u8>);

impl std::fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SessionKey(***)")
    }
}

/// The session persistence of one rule.
#[derive(Debug)]
pub(crate) struct SessionPlan {
    config: SessionPersistence,
    /// The name of the cookie or header.
    name: String,
    key: [u8; 32],
    /// The endpoints of the rule's backends, sorted by ID.
    endpoints: Vec<SessionEndpoint>,
}

#[derive(Debug)]
struct SessionEndpoint {
    id: u64,
    /// The position of the endpoint's backend in the rule.
    position: usize,
    backend: BackendId,
    /// The endpoint's index in the active configuration's endpoint list.
    place: u32,
}

/// The session persistence (sticky session) state of one request.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// The request's valid session persistence token, and the endpoint that it names.
    resumed: Option<(Token, Target)>,
    is_https: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Token {
    endpoint: u64,
    created_ms: u64,
    used_ms: u64,
}

impl Session {
    /// The endpoint that the request's token names.
    pub(crate) fn target(&self) -> Option<Target> {
        self.resumed.map(|(_, target)| target)
    }
}

impl SessionPlan {
    pub(crate) fn new(config: SessionPersistence, inputs: &PlanInputs<'_>) -> Self {
        let (route, rule) = (inputs.rule.route(), inputs.rule.name());
        let name = config.name.clone().unwrap_or_else(|| {
            let [id, ..] = words(Sha256::digest(format!("{route}\n{rule}")).into());
            format!("corelane-{:08x}", id >> 32)
        });
        let key = Sha256::new().chain_update(&inputs.session_key.0);
        let key = key.chain_update(format!("session\n{route}\n{name}")).finalize().into();
        let mut plan = Self { config, name, key, endpoints: Vec::new() };
        for (position, backend) in inputs.rule.backends().enumerate() {
            let Some(backend) = backend else { continue };
            let members = inputs.members.of(backend);
            for &place in members.first.iter().chain(members.reserve) {
                let id = plan.endpoint_id(inputs.endpoints[place as usize].address);
                plan.endpoints.push(SessionEndpoint { id, position, backend, place });
            }
        }
        plan.endpoints.sort_by_key(|endpoint| endpoint.id);
        plan
    }

    /// The name of the session's cookie. `None` if a header carries the session.
    pub(crate) fn cookie_name(&self) -> Option<&[u8]> {
        (!self.config.is_header).then_some(self.name.as_bytes())
    }

    /// Reads the request's session persistence token. If it names a healthy endpoint of `rule`,
    /// also returns the index of that endpoint's backend in the rule.
    pub(crate) fn resume(
        &self,
        request: &ClientRequest<'_>,
        (served, rule): (&ActiveConfig, RuleId),
        now: Now,
    ) -> (Session, Option<usize>) {
        let resume = |text: &[u8]| {
            let token = self.verify(text).filter(|token| self.is_live(token, now))?;
            let index = self.endpoints.binary_search_by_key(&token.endpoint, |it| it.id).ok()?;
            let SessionEndpoint { position, backend, place, .. } = self.endpoints[index];
            let health = &served.endpoints[place as usize].shared.health;
            let resumed = (token, served.target(place, rule, backend));
            (!health.is_out(now.mono)).then_some((resumed, position))
        };
        let name = self.name.as_bytes();
        let found = if self.config.is_header {
            request.headers(name).find_map(resume)
        } else {
            let cookies = request.headers(b"cookie").flat_map(|it| it.split(|byte| *byte == b';'));
            let values =
                cookies.filter_map(|it| it.trim_ascii().strip_prefix(name)?.strip_prefix(b"="));
            values.take(4).find_map(resume)
        };
        let (resumed, position) = found.unzip();
        (Session { resumed, is_https: request.scheme == Scheme::Https }, position)
    }

    /// Appends the header with a new session token, unless the client's token is still valid for
    /// `target`.
    pub(crate) fn write_header(
        &self,
        session: &Session,
        target: &Target,
        now: Now,
        out: &mut Vec<u8>,
    ) {
        let now_ms = now.wall_us / 1_000;
        let token = match session.resumed.filter(|(_, own)| own.address == target.address) {
            Some((token, _)) => {
                let idle_ms = now_ms.saturating_sub(token.used_ms);
                let timeout = self.config.idle_timeout_ms;
                if timeout.is_none_or(|timeout| idle_ms < timeout / RENEWALS_PER_IDLE_TIMEOUT) {
                    return;
                }
                Token { used_ms: now_ms, ..token }
            }
            None => {
                let endpoint = self.endpoint_id(target.address);
                Token { endpoint, created_ms: now_ms, used_ms: now_ms }
            }
        };
        let is_cookie = !self.config.is_header;
        out.extend_from_slice(if is_cookie { b"Set-Cookie: " } else { b"" });
        out.extend_from_slice(self.name.as_bytes());
        out.extend_from_slice(if is_cookie { b"=" } else { b": " });
        self.sign(token).iter().for_each(|word| out.extend_from_slice(&digits(*word)));
        if is_cookie {
            out.extend_from_slice(b"; Path=/; HttpOnly; SameSite=Lax");
            out.extend_from_slice(if session.is_https { b"; Secure" } else { b"" });
        }
        if let Some(timeout) = self.config.absolute_timeout_ms.filter(|_| self.config.is_permanent)
        {
            out.extend_from_slice(b"; Max-Age=");
            decimal(
                out,
                token.created_ms.saturating_add(timeout).saturating_sub(now_ms).div_ceil(1_000),
            );
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Appends a header that deletes the client's session persistence cookie, so that its next
    /// request can get another backend.
    pub(crate) fn write_expiry(&self, session: &Session, out: &mut Vec<u8>) {
        if session.resumed.is_some() && !self.config.is_header {
            out.extend_from_slice(b"Set-Cookie: ");
            out.extend_from_slice(self.name.as_bytes());
            out.extend_from_slice(b"=; Path=/; Max-Age=0");
            out.extend_from_slice(if session.is_https { b"; Secure\r\n" } else { b"\r\n" });
        }
    }

    fn is_live(&self, token: &Token, now: Now) -> bool {
        let is_within = |since: u64, timeout: Option<u64>| {
            timeout.is_none_or(|timeout| (now.wall_us / 1_000).saturating_sub(since) < timeout)
        };
        is_within(token.created_ms, self.config.absolute_timeout_ms)
            && is_within(token.used_ms, self.config.idle_timeout_ms)
    }

    fn endpoint_id(&self, address: EndpointAddress) -> u64 {
        match address {
            EndpointAddress::Ip(_) => self.mac(b'e', AddressText::of(address).get())[0],
            EndpointAddress::Unix(it) => self.mac(b'u', it.path_bytes().unwrap_or_default())[0],
        }
    }

    fn sign(&self, token: Token) -> [u64; 5] {
        let fields = [token.endpoint, token.created_ms, token.used_ms];
        let [high, low, ..] = self.mac(b't', fields.map(u64::to_be_bytes).as_flattened());
        [fields[0], fields[1], fields[2], high, low]
    }

    fn verify(&self, text: &[u8]) -> Option<Token> {
        let (chunks @ [_, _, _, _, _], []) = text.as_chunks::<16>() else { return None };
        let mut received = [0; 5];
        for (word, chunk) in received.iter_mut().zip(chunks) {
            *word = u64::from_str_radix(std::str::from_utf8(chunk).ok()?, 16).ok()?;
        }
        let token = Token { endpoint: received[0], created_ms: received[1], used_ms: received[2] };
        let difference = self.sign(token).iter().zip(received).fold(0, |all, (a, b)| all | (a ^ b));
        (difference == 0).then_some(token)
    }

    /// Computes a keyed SHA-256 hash for session tokens. Callers expose at most half of it, which
    /// rules out length extension attacks.
    fn mac(&self, purpose: u8, data: &[u8]) -> [u64; 4] {
        let hash = Sha256::new().chain_update(self.key).chain_update([purpose]).chain_update(data);
        words(hash.finalize().into())
    }
}

fn words(hash: [u8; 32]) -> [u64; 4] {
    std::array::from_fn(|n| u64::from_be_bytes(hash.as_chunks().0[n]))
}
