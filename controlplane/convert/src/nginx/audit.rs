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

/// Directives that change nothing for clients beyond speed, limits and logs. The names are exact, since
/// a family such as `log_*` also has members that do, such as `log_by_lua`.
const TUNING: [&str; 4] = [PROCESS_TUNING, CLIENT_TUNING, TLS_TUNING, BACKEND_TUNING];

const PROCESS_TUNING: &str = "\
    user pid daemon env load_module worker_processes worker_connections worker_cpu_affinity \
    worker_priority worker_rlimit_core worker_rlimit_nofile worker_shutdown_timeout \
    worker_aio_requests events master_process pcre_jit lock_file thread_pool timer_resolution \
    working_directory error_log log_format log_not_found log_subrequest rewrite_log \
    open_log_file_cache uninitialized_variable_warn limit_req_log_level limit_conn_log_level \
    types_hash_max_size types_hash_bucket_size server_names_hash_max_size \
    server_names_hash_bucket_size variables_hash_max_size variables_hash_bucket_size \
    map_hash_max_size map_hash_bucket_size referer_hash_max_size referer_hash_bucket_size \
    connection_pool_size request_pool_size resolver resolver_timeout";

const CLIENT_TUNING: &str = "\
    sendfile sendfile_max_chunk tcp_nodelay tcp_nopush aio aio_write directio directio_alignment \
    output_buffers read_ahead postpone_output keepalive_disable keepalive_min_timeout \
    keepalive_requests keepalive_time keepalive_timeout lingering_close lingering_time \
    lingering_timeout reset_timedout_connection send_timeout client_body_timeout \
    client_header_timeout client_body_buffer_size client_header_buffer_size \
    large_client_header_buffers client_body_temp_path client_body_in_file_only \
    client_body_in_single_buffer subrequest_output_buffer_size open_file_cache \
    open_file_cache_errors open_file_cache_min_uses open_file_cache_valid server_tokens \
    chunked_transfer_encoding if_modified_since max_ranges msie_padding msie_refresh \
    limit_conn_zone limit_conn_status autoindex_exact_size autoindex_format autoindex_localtime \
    gzip_buffers gzip_comp_level gzip_disable gzip_http_version gzip_proxied gzip_vary \
    gunzip_buffers brotli_buffers brotli_comp_level brotli_min_length brotli_types brotli_window \
    http2 http2_body_preread_size http2_chunk_size http2_idle_timeout http2_max_concurrent_pushes \
    http2_max_concurrent_streams http2_max_field_size http2_max_header_size http2_max_requests \
    http2_push http2_push_preload http2_recv_buffer_size http2_recv_timeout http3 http3_hq \
    http3_max_concurrent_streams http3_stream_buffer_size quic_active_connection_id_limit quic_bpf \
    quic_gso quic_host_key quic_retry";

/// The last three have no effect without `ssl_verify_client`, which is reported.
const TLS_TUNING: &str = "\
    ssl_buffer_size ssl_certificate_cache ssl_certificate_compression ssl_ciphers ssl_conf_command \
    ssl_dhparam ssl_early_data ssl_ecdh_curve ssl_engine ssl_prefer_server_ciphers ssl_protocols \
    ssl_session_cache ssl_session_ticket_key ssl_session_tickets ssl_session_timeout ssl_stapling \
    ssl_stapling_file ssl_stapling_responder ssl_stapling_verify ssl_trusted_certificate \
    ssl_client_certificate ssl_crl ssl_verify_depth";

const BACKEND_TUNING: &str = "\
    keepalive zone least_conn random proxy_http_version proxy_headers_hash_max_size \
    proxy_headers_hash_bucket_size proxy_ssl_server_name proxy_ssl_protocols proxy_ssl_ciphers \
    proxy_ssl_session_reuse fastcgi_keep_conn grpc_read_timeout uwsgi_read_timeout \
    scgi_read_timeout uwsgi_param scgi_param";

/// The modules for backends, each of which has the directives [`MODULE_TUNING`].
const BACKEND_MODULES: &str = "proxy fastcgi grpc uwsgi scgi";

/// The last three count where a cache is converted.
const MODULE_TUNING: &str = "\
    buffer_size buffers busy_buffers_size connect_timeout send_timeout socket_keepalive temp_path \
    temp_file_write_size next_upstream next_upstream_timeout next_upstream_tries \
    ignore_client_abort force_ranges request_buffering cache_path cache_background_update \
    cache_convert_head cache_lock cache_lock_age cache_lock_timeout cache_max_range_offset \
    cache_methods cache_min_uses cache_revalidate cache_use_stale cache_key cache_bypass no_cache";

/// Directives that produce the response of their location, and that cannot be converted.
const HANDLERS: &str = "\
    content_by_lua* js_content perl echo echo_* mruby_content_handler* stub_status api \
    vhost_traffic_status_display push_stream_publisher push_stream_subscriber nchan_publisher \
    nchan_subscriber nchan_pubsub";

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
                    "auth_jwt auth_jwt_enabled auth_pam auth_ldap auth_digest auth_gss auth_oidc \
                     auth_radius auth_require auth_totp_realm shib_request access_by_lua* js_access \
                     mruby_access_handler* app_protect_enable SecRulesEnabled",
                    name,
                )
        }
    }
}

/// Whether the directive `name` gives a location a handler that cannot be converted.
pub(super) fn is_lost_handler(name: &str) -> bool {
    is_in(HANDLERS, name)
}

fn is_tuning(name: &str) -> bool {
    let has = |list: &str, name: &str| list.split(' ').any(|known| known == name);
    let is_of_module = |(module, rest)| has(BACKEND_MODULES, module) && has(MODULE_TUNING, rest);

    TUNING.iter().any(|list| has(list, name)) || name.split_once('_').is_some_and(is_of_module)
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
            (name, _) if is_lost_handler(name) => {
                report.error(directive, "Corelane lacks this handler, so its requests get 501");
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
            (name, _) if is_tuning(name) => report.tuning(directive),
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
    fn only_known_names_count_as_tuning() {
        for name in ["log_format", "fastcgi_buffers", "proxy_cache_lock", "ssl_session_cache"] {
            assert!(is_tuning(name), "{name}");
        }
        for name in ["log_by_lua", "fastcgi_store", "proxy_cache_purge", "ssl_verify_client"] {
            assert!(!is_tuning(name), "{name}");
        }
    }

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
