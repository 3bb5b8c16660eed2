//! The settings of the filters that Corelane adds to those of the Gateway API. The types are stored
//! unchanged in the compiled configuration (an rkyv archive).

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::filters::{Filter, Filters};
use super::reroute_filters::Visibility;
use super::template::Template;

/// A content coding (RFC 9110 section 8.4.1).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Zstandard (RFC 8878).
    Zstd,
    /// Brotli (RFC 7932).
    Brotli,
    /// Gzip (RFC 1952).
    Gzip,
}

impl Encoding {
    /// All encodings, in the default order of preference.
    pub const ALL: [Self; 3] = [Self::Zstd, Self::Brotli, Self::Gzip];

    /// The encoding's name in the `Content-Encoding` header.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Brotli => "br",
            Self::Gzip => "gzip",
        }
    }
}

/// Stores responses in the node's response cache.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Cache {
    /// The freshness lifetime of responses without an explicit one, in milliseconds.
    pub default_ttl_ms: Option<u64>,
    /// The statuses that get `default_ttl_ms`. Empty for all that can be stored by default.
    pub default_ttl_statuses: Vec<u16>,
    /// The response headers that keep a response out of the cache.
    pub uncacheable_headers: Vec<String>,
    /// Maximum length of a stored body.
    pub max_object_bytes: u64,
    /// The query parameters that are not part of the cache key.
    pub ignored_query: IgnoredQuery,
    /// Whether request headers that filters remove, and the cookie of a sticky session, are ignored
    /// unless the response can depend on them in another way.
    pub ignores_removed_headers: bool,
    /// Whether `s-maxage` lets authenticated requests share a response, as `public` does.
    pub shares_s_maxage: bool,
    /// A text form of the route rule's match conditions, which ties cached responses to them, so
    /// that a changed rule does not serve the old rule's responses. Set when the configuration is
    /// compiled.
    pub rule_matches: String,
}

/// The query parameters that are not part of a cache key.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum IgnoredQuery {
    /// The whole query is ignored.
    All,
    /// The parameters with these names are ignored.
    Names(Vec<String>),
}

impl Default for Cache {
    fn default() -> Self {
        Self {
            default_ttl_ms: None,
            default_ttl_statuses: Vec::new(),
            uncacheable_headers: Vec::new(),
            max_object_bytes: 16 << 20,
            ignored_query: IgnoredQuery::Names(Vec::new()),
            ignores_removed_headers: false,
            shares_s_maxage: false,
            rule_matches: String::new(),
        }
    }
}

/// Compresses response bodies.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Compression {
    /// The offered encodings, in order of preference.
    pub encodings: Vec<Encoding>,
    /// Minimum `Content-Length` of a response that is compressed.
    pub min_bytes: u64,
    /// The media types to compress, each with at most one `*`. Empty for the built-in list.
    pub types: Vec<String>,
}

impl Default for Compression {
    fn default() -> Self {
        Self { encodings: Encoding::ALL.into(), min_bytes: 512, types: Vec::new() }
    }
}

/// A fixed response in place of a backend's.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DirectResponse {
    /// The response status, from 200 to 599.
    pub status: u16,
    /// The response body. Empty for a response without one.
    pub body: String,
    /// The `Content-Type`. Defaults to plain text if there is a body.
    pub content_type: Option<String>,
}

/// Replaces the bodies of error responses.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ErrorPages {
    /// The error pages. The first one that lists the response's status is used.
    pub pages: Vec<ErrorPage>,
    /// Whether error responses from backends are replaced as well as the proxy's own.
    pub replaces_backend_errors: bool,
}

/// The body for some error statuses.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ErrorPage {
    /// The statuses that the page is served for, from 400 to 599.
    pub statuses: Vec<u16>,
    /// Where the body comes from.
    pub source: PageSource,
    /// The `Content-Type`. Defaults to HTML, or to the type of the file's extension.
    pub content_type: Option<String>,
}

/// Where the body of an [`ErrorPage`] comes from.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PageSource {
    /// A body given as inline text.
    Text(String),
    /// The path of a file that contains the body.
    File(String),
}

/// Sets headers to values that depend on the request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderTemplate {
    /// The names and value templates of the request headers to set.
    pub request: Vec<(String, Template)>,
    /// The names and value templates of the response headers to set.
    pub response: Vec<(String, Template)>,
    /// Names and values of response headers that are added to those of the backend.
    pub added_response: Vec<(String, Template)>,
}

/// Replaces the first match of a regular expression in the path.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RegexRewrite {
    /// The regular expression to search the path for, in RE2 syntax.
    pub pattern: String,
    /// The replacement for the matched part of the path. If `redirect` is set, it may be an
    /// absolute URL.
    pub replacement: Template,
    /// The part of the replacement after its `?`, which becomes the query string.
    pub query: Option<Template>,
    /// Whether the request's original query parameters are kept, after those of the replacement.
    pub keeps_query: bool,
    /// Whether all matches are replaced, and not only the first one.
    pub replaces_all: bool,
    /// Whether the replacement ends with a `${request.uri}` whose query becomes the new query,
    /// instead of being encoded into the path.
    pub splits_request_uri: bool,
    /// If set, the client is redirected to the rewritten URL with this status, instead of the
    /// request being forwarded.
    pub redirect: Option<u16>,
}

/// Request handling options of a route rule, such as the body size limit. They apply before the
/// rule's other filters.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// Replaces `maxBodySize` of the ProxySettings. `u64::MAX` means no limit.
    pub max_body_bytes: Option<u64>,
    /// Replaces any other limit for bodies without `Content-Length`. `u64::MAX` means no limit.
    pub max_chunked_body_bytes: Option<u64>,
    /// Replaces the status 429 of a request that is over a rate limit.
    pub limit_status: Option<u16>,
    /// Whether the backend gets the path as it was received, instead of its normal form.
    pub preserves_path: bool,
    /// Whether the rule matches paths with delimiters decoded and repeated slashes merged.
    pub path_decoding: PathDecoding,
    /// Whether request headers with an underscore in their name are removed.
    pub drops_underscore_headers: bool,
    /// Whether the proxy adds no entry to the `Via` of responses.
    pub omits_response_via: bool,
    /// The query parameters whose values are not logged.
    pub redacted_query: Vec<String>,
    /// Which requests can reach the rule.
    pub visibility: Visibility,
    /// Whether a backend's response with `X-Accel-Redirect` routes the request again.
    pub follows_accel_redirect: bool,
    /// Whether a denial counts as any other error, so that its target may route the request again.
    pub continues_after_denial: bool,
    /// Whether the rewrites of other rules may lead to the paths of this rule, if it is internal.
    pub is_client_path_only: bool,
    /// If set, request bodies are read before a backend is chosen.
    pub buffering: Option<BodyBuffering>,
    /// If set, bodies are kept in memory and on disk, so that no backend waits for a client.
    pub spooling: Option<BodySpooling>,
}

/// When a rule sees a path with its delimiters decoded and repeated slashes merged, such as `/a/b`
/// for `//a%2Fb`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PathDecoding {
    /// The rule sees only the normal form of RFC 3986.
    #[default]
    Never,
    /// Only if the request would not match this rule otherwise.
    ForMatching,
    /// For each request.
    Always,
}

impl Filters {
    /// The filters of a rule that only has `decodePath`.
    #[must_use]
    pub fn decoding(path_decoding: PathDecoding) -> Self {
        let options = RequestOptions { path_decoding, ..RequestOptions::default() };
        Self { list: vec![Filter::RequestOptions(options)], ..Self::default() }
    }
}

/// The limits for reading a request body in advance.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyBuffering {
    /// Longer bodies are streamed.
    pub max_bytes: u64,
    /// The time in which the client must send the body, in nanoseconds.
    pub timeout_ns: u64,
}

/// The bodies that a rule spools, and their limits. `None` for those that it does not spool.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodySpooling {
    /// A longer request body is rejected.
    pub max_request_bytes: Option<u64>,
    /// The most that a response has on disk. The rest goes on at the client's pace.
    pub max_response_bytes: Option<u64>,
}

/// Exceptions to the rule that a root has exactly the files below it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct FileAccess {
    /// The directories and files to which symbolic links below the root may lead.
    pub link_targets: Vec<String>,
    /// Files that are never served: paths below the root, which begin with a slash, and names with
    /// at most one `*`.
    pub hidden: Vec<String>,
}

/// Serves the files of a directory.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StaticFiles {
    /// The directory whose files are served.
    pub root: String,
    /// The prefix that is removed from the request path before the file is looked up. It is
    /// normalized and has no trailing slash.
    pub strip_prefix: String,
    /// The index file names to try when a directory is requested, in order of preference.
    pub index: Vec<String>,
    /// The path of the file that is served in place of a missing one, relative to `root`.
    pub fallback: Option<String>,
    /// Whether a request for a missing file continues to the rule's backends.
    pub continues: bool,
    /// The value of `Cache-Control`.
    pub cache_control: Option<String>,
    /// The files that count beyond, or not among, those below the root.
    pub access: FileAccess,
    /// A regular expression for the names of files that are never served, not even through a symbolic
    /// link with another name.
    pub hidden_pattern: Option<String>,
    /// The encodings whose precompressed files are used.
    pub precompressed: Vec<Encoding>,
    /// Each extension with its media type, in place of the built-in table.
    pub media_types: Option<Vec<(String, String)>>,
    /// The media type for other extensions.
    pub default_media_type: Option<String>,
    /// The status for a directory without an index file. If set, a directory's path without the
    /// trailing slash is always redirected.
    pub directory_status: Option<u16>,
}

impl StaticFiles {
    /// Serves `root` with the default settings.
    #[must_use]
    pub fn new(root: String) -> Self {
        Self {
            root,
            strip_prefix: String::new(),
            index: vec!["index.html".into()],
            fallback: None,
            continues: false,
            cache_control: None,
            access: FileAccess::default(),
            hidden_pattern: None,
            precompressed: Encoding::ALL.into(),
            media_types: None,
            default_media_type: None,
            directory_status: None,
        }
    }
}
