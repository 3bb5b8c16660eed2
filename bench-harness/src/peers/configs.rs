//! The configuration files of the compared servers and their backend.
//!
//! The configurations for bulk data, logs, TLS and HTTP/2 differ from the plain ones only in the
//! lines defined in this module.

use std::path::Path;

const NGINX: &str = include_str!("nginx.conf");
const HAPROXY: &str = include_str!("haproxy.cfg");
const ENVOY: &str = include_str!("envoy.yaml");
const BACKEND: &str = include_str!("backend.conf");

const NGINX_BULK: &str = "proxy_buffering off; proxy_request_buffering off; proxy_buffer_size 64k;
            proxy_buffers 8 64k; client_body_buffer_size 64k; proxy_http_version";

const NGINX_HTTP2: &str = ":{port}; http2 on; location /bench.Echo/ { grpc_pass grpc://backend; }";

/// HAProxy has no log files, but its standard output is one.
const HAPROXY_LOG: &str = "defaults\n    log stdout format raw local0\n    option httplog\n";

const ENVOY_HTTP2: &str = r#"    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
"#;

/// Returns the name and contents of each configuration file in `directory`.
pub(super) fn files(directory: &Path) -> Result<Vec<(&'static str, String)>, rcgen::Error> {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let pem = directory.join("server.pem");
    let pem = pem.display();
    // The parameter `http2` is deprecated, but the only form that all versions accept.
    let nginx_tls = format!(
        ":{{port}} ssl http2; ssl_certificate {pem}; ssl_certificate_key {pem}; \
         ssl_protocols TLSv1.3; http2_chunk_size 16k;"
    );
    let nginx_bulk = NGINX.replace("proxy_http_version", NGINX_BULK);
    let nginx_http2 = NGINX.replace("{backend}", "{h2}").replace("version 1.1", "version 2");
    let haproxy_tls = format!("{{port}} ssl crt {pem} alpn h2,http/1.1");
    let haproxy_bulk =
        HAPROXY.replace("defaults\n", "    tune.bufsize 65536\ndefaults\n    option splice-auto\n");
    Ok(vec![
        ("server.pem", certified.cert.pem() + &certified.signing_key.serialize_pem()),
        ("nginx.conf", NGINX.into()),
        (
            "nginx-log.conf",
            NGINX.replace("log off", "log {dir}/access-{port}.log combined buffer=64k"),
        ),
        ("nginx-tls.conf", NGINX.replace(":{port};", &nginx_tls)),
        ("nginx-bulk-tls.conf", nginx_bulk.replace(":{port};", &nginx_tls)),
        ("nginx-bulk.conf", nginx_bulk),
        ("nginx-h2.conf", nginx_http2.replace(":{port};", NGINX_HTTP2)),
        ("haproxy.cfg", HAPROXY.into()),
        ("haproxy-log.cfg", HAPROXY.replace("defaults\n", HAPROXY_LOG)),
        ("haproxy-tls.cfg", HAPROXY.replace("{port}", &haproxy_tls)),
        ("haproxy-bulk-tls.cfg", haproxy_bulk.replace("{port}", &haproxy_tls)),
        ("haproxy-tcp.cfg", haproxy_bulk.replace("mode http\n    http-reuse always", "mode tcp")),
        ("haproxy-bulk.cfg", haproxy_bulk),
        ("haproxy-h2.cfg", HAPROXY.replace("{backend}", "{h2} proto h2")),
        ("envoy.yaml", ENVOY.into()),
        ("envoy-h2.yaml", ENVOY.replace("{backend}", "{h2}") + ENVOY_HTTP2),
        ("envoy-tcp.yaml", include_str!("envoy-tcp.yaml").into()),
        ("backend.conf", BACKEND.into()),
        ("backend-h2.conf", BACKEND.replace(":{port};", ":{port} http2;")),
        ("128", "x".repeat(128)),
        ("16k", "x".repeat(16 << 10)),
        ("100k", "x".repeat(100 << 10)),
        ("1m", "x".repeat(1 << 20)),
    ])
}
