//! The settings of the Lua filter. They are stored unchanged in the compiled configuration (an rkyv
//! archive).

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::extension_filters::BodyBuffering;

/// Runs Lua scripts for a request and for the head of its response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LuaFilter {
    /// The source of the request script.
    pub request: Option<String>,
    /// The source of the response script.
    pub response: Option<String>,
    /// The ACL user of `redis.call`. Without one, the scripts cannot use the cache.
    pub user: Option<String>,
    /// The time within which the request script must end, in nanoseconds.
    pub timeout_ns: u64,
    /// The steps that one run of the request script may take.
    pub max_steps: u64,
    /// The steps that one run of the response script may take.
    pub max_response_steps: u64,
    /// The bytes that one run of either script may allocate.
    pub max_memory_bytes: u64,
    /// Whether a request continues if a command of its script finds the cache unavailable.
    pub fails_open: bool,
    /// With `readBody`, the limits for reading the body in a rule without `bufferBody`.
    pub body: Option<BodyBuffering>,
}

impl LuaFilter {
    /// Whether the request script names `req.reroute`, so that its rule must keep request heads.
    #[must_use]
    pub fn may_reroute(&self) -> bool {
        self.request.as_ref().is_some_and(|source| source.contains("reroute"))
    }
}
