//! Reports each nginx directive that the converter does not handle, so that none is dropped
//! silently.

use documents::nginx::is_stock_include;

use super::arguments::ARGUMENTS;
use crate::arguments::{self, is_in};
use crate::report::{Directive, Report};

/// Directives that are converted in `http`, `server` and `location`. A test compares each with nginx.
const INHERITED: &str = "absolute_redirect add_header allow auth_basic auth_basic_user_file auth_request \
    auth_request_set charset charset_types client_max_body_size default_type deny error_page etag expires gzip \
    gzip_min_length gzip_static gzip_types ignore_invalid_headers index limit_req limit_req_status port_in_redirect proxy_cache \
    proxy_cache_valid proxy_cookie_domain proxy_cookie_flags proxy_cookie_path proxy_hide_header \
    proxy_ignore_headers proxy_intercept_errors proxy_pass_header proxy_read_timeout proxy_redirect \
    proxy_buffering proxy_max_temp_file_size \
    proxy_request_buffering proxy_set_header real_ip_header real_ip_recursive recursive_error_pages root \
    server_name_in_redirect set_real_ip_from ssl_certificate ssl_certificate_key underscores_in_headers";

/// Directives that are converted, but whose modules Debian's nginx lacks or that need HTTP/2, so that no
/// test compares them.
const UNCOMPARED: &str =
    "brotli brotli_static more_set_headers more_clear_headers grpc_pass grpc_set_header ssl";

/// Directives that change nothing for clients beyond speed, limits and logs. `*` stands for any text.
const TUNING: &str = "user pid daemon env load_module worker_* events master_process pcre_jit lock_file \
    thread_pool timer_resolution working_directory error_log log_* rewrite_log open_log_file_cache \
    sendfile* tcp_* aio* directio* output_buffers read_ahead postpone_output keepalive* lingering_* \
    reset_timedout_connection *_timeout *_buffers *_buffer_size *_buffers_size *_buffering *_temp_path \
    *_temp_file_size *_temp_file_write_size *_hash_max_size *_hash_bucket_size *_pool_size client_body_in_* \
    open_file_cache* resolver server_tokens http2* http3* quic_* gzip_* brotli_* ssl_* proxy_http_version \
    proxy_next_upstream* proxy_socket_keepalive proxy_ignore_client_abort proxy_force_ranges \
    proxy_ssl_server_name proxy_ssl_protocols proxy_ssl_ciphers proxy_ssl_session_reuse proxy_cache_* \
    proxy_no_cache chunked_transfer_encoding \
    if_modified_since max_ranges msie_* zone least_conn \
    random limit_req_log_level limit_conn_zone limit_conn_status limit_conn_log_level \
    uninitialized_variable_warn \
    fastcgi_* uwsgi_* scgi_* autoindex_*";

/// Directives that are converted only inside specific blocks, each with the names of those blocks.
const PLACED: [(&str, &str); 5] = [
    ("http", "server upstream map geo split_clients limit_req_zone"),
    ("upstream", "server ip_hash hash"),
    ("server", "listen server_name location try_files return rewrite if set break"),
    (
        "location",
        "location alias try_files return rewrite if set break internal limit_except *_pass empty_gif",
    ),
    ("if", "return rewrite set break *_pass"),
];

/// Whether an nginx directive restricts access in a way that cannot be converted. With
/// `precedes_return`, only directives count that nginx applies even to requests which a `return`
/// answers.
pub(super) fn is_guard(directive: &Directive, precedes_return: bool) -> bool {
    match (directive.name.as_str(), directive.first()) {
        (_, "off") => false,
        ("ssl_verify_client", value) => value == "on",
        ("include", file) => !is_stock_include(file),
        (name, _)
            if is_in(
                "rewrite_by_lua* server_rewrite_by_lua* modsecurity ssl_reject_handshake",
                name,
            ) =>
        {
            true
        }
        (name, _) => {
            !precedes_return
                && is_in(
                    "auth_jwt auth_pam auth_ldap auth_digest auth_gss access_by_lua* js_access",
                    name,
                )
        }
    }
}

/// Whether a directive is converted within `limit_except`.
pub(super) fn is_access_rule(directive: &Directive) -> bool {
    is_in("allow deny auth_basic auth_basic_user_file", &directive.name)
}

pub(super) fn audit(block: &Directive, report: &Report) {
    let placed = PLACED.iter().find(|(name, _)| *name == block.name).map_or("", |(_, list)| list);
    for directive in &block.block {
        // A backup server is reported as a whole.
        if directive.name != "server" || !directive.args().contains(&"backup") {
            arguments::audit(&ARGUMENTS, directive, &directive.args(), report);
        }
        match (directive.name.as_str(), &directive.args()[..]) {
            ("include", [file]) if file.ends_with("proxy_params") => {
                report.note(directive, "the file is missing; Debian's is assumed");
            }
            ("include", [file]) if file.ends_with("mime.types") => {
                report.note(
                    directive,
                    "the file is missing, so files get the media types of Corelane",
                );
            }
            ("include", [file]) if is_stock_include(file) => {
                report.note(directive, format!("{file} is missing, and not needed"))
            }
            ("include", _) => {
                let file = directive.first();
                report.error(directive, format!("{file} cannot be read; it may have access rules, so its block denies all requests"));
            }
            ("auth_jwt", _) if is_guard(directive, false) => {
                report.error(directive, "its requests are denied; write an AuthPolicy instead")
            }
            _ if is_guard(directive, false) => {
                report.error(directive, "Corelane lacks this check, so its requests are denied")
            }
            ("limit_except", _) if block.name == "location" => {
                let others = directive.block.iter().filter(|it| !is_access_rule(it));
                others.for_each(|it| report.error(it, "these methods are denied"));
            }
            ("map" | "geo" | "split_clients" | "server", _)
                if block.name != "http" || directive.name != "server" => {}
            (name, _) if is_in(UNCOMPARED, name) => {
                report.note(directive, "converted, but no test compares it with nginx");
            }
            (name, _) if is_in(placed, name) => audit(directive, report),
            (name, _) if is_in(INHERITED, name) => {}
            (name, _) if is_in(super::fastcgi::DIRECTIVES, name) => {}
            ("fastcgi_pass_request_headers" | "fastcgi_pass_request_body", ["off"]) => {
                report.error(directive, "scripts get the whole request");
            }
            ("merge_slashes", ["off"]) => report.error(directive, "repeated slashes count as one"),
            ("ssl_protocols", versions) if !versions.contains(&"TLSv1.2") => {
                report.error(directive, "Corelane accepts TLS 1.2 and 1.3");
            }
            (
                "merge_slashes" | "proxy_pass_request_headers" | "proxy_pass_request_body",
                ["on"],
            ) => report.tuning(directive),
            ("proxy_pass_request_headers", _) => report.error(directive, "backends get them"),
            ("proxy_pass_request_body", _) => {
                report.note(directive, "only the requests of auth_request have no body")
            }
            ("types" | "satisfy" | "access_log", _) => {}
            _ if block.name != "upstream" && super::limits::is_converted(directive) => {}
            (name, _) if is_in(TUNING, name) => report.tuning(directive),
            // Turning off what Corelane does not do.
            (_, ["off"]) => {}
            _ => report.error(directive, "Corelane has no counterpart here"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_converted_directive_and_argument_is_compared_with_nginx() {
        let placed = PLACED.iter().flat_map(|(_, names)| names.split(' '));
        let names = INHERITED.split(' ').chain(placed).chain(["types", "satisfy", "proxy_pass"]);
        // The variables of these are reported where they are used, and empty_gif has a note.
        let is_reported =
            |name: &&str| is_in("geo split_clients empty_gif", name) || name.contains('*');
        let compared = arguments::Compared::read("conf");
        let mut missing = compared.missing(&ARGUMENTS);
        missing.extend(
            names.filter(|it| !is_reported(it) && !compared.has_word(it)).map(String::from),
        );
        assert!(missing.is_empty(), "no file in tests/convert has {missing:?}");
    }
}
