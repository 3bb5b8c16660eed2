//! The keywords in the arguments of nginx's converted directives.

use crate::arguments::Arguments;

const SWITCHES: &str = "absolute_redirect etag gzip gzip_static ignore_invalid_headers \
    port_in_redirect proxy_buffering proxy_intercept_errors proxy_request_buffering real_ip_recursive \
    recursive_error_pages server_name_in_redirect underscores_in_headers";

pub(super) const ARGUMENTS: [Arguments; 21] = [
    Arguments::new(SWITCHES, 0, "on off"),
    Arguments::new("real_ip_header", 0, "*").uncompared("proxy_protocol"),
    Arguments::new("listen", 1, "ssl default_server")
        .uncompared("default proxy_protocol quic http3")
        .tuning(
            "http2 spdy backlog=* rcvbuf=* sndbuf=* setfib=* fastopen=* accept_filter=* \
             deferred bind reuseport multipath so_keepalive=* ipv6only=*",
        ),
    Arguments::new("server", 1, "weight=* down")
        .tuning("max_fails=* fail_timeout=* max_conns=* slow_start=* resolve"),
    Arguments::new("hash", 1, "consistent"),
    Arguments::new("location", 0, "= ~ ^~ @* *"),
    Arguments::new("rewrite", 2, "last break redirect permanent"),
    Arguments::new("error_page", 0, "= =2* @* *"),
    Arguments::new("try_files", 0, "=* @* *"),
    Arguments::new("add_header", 2, "always"),
    Arguments::new("expires", 0, "off epoch max -* *"),
    Arguments::new("proxy_redirect", 0, "off default ~* *"),
    Arguments::new("proxy_cookie_domain proxy_cookie_path", 0, "off ~* *"),
    Arguments::new(
        "proxy_cookie_flags",
        1,
        "secure httponly samesite=strict samesite=lax samesite=none nosecure nohttponly nosamesite *",
    ),
    Arguments::new("proxy_ignore_headers", 0, "X-Accel-Redirect *"),
    Arguments::new("proxy_cache_valid", 0, "any *"),
    Arguments::new("auth_basic auth_request charset proxy_cache", 0, "off *"),
    Arguments::new("allow deny", 0, "all *"),
    Arguments::new("satisfy", 0, "all any"),
    Arguments::new("limit_req", 0, "zone=* burst=* nodelay").uncompared("delay=*"),
    Arguments::new("limit_req_zone", 1, "zone=* rate=*"),
];
