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
    let nginx_tls = format!(
        ":{{port}} ssl http2; ssl_certificate {pem}; ssl_certificate_key {pem}; ssl_protocols TLSv1.3;"
    );
    let haproxy_bulk =
        HAPROXY.replace("defaults\n", "    tune.bufsize 65536\ndefaults\n    option splice-auto\n");
    Ok(vec![
        ("server.pem", certified.cert.pem() + &certified.signing_key.serialize_pem()),
        ("nginx.conf", NGINX.into()),
        ("nginx-log.conf", NGINX.replace("log off", "log {dir}/access.log combined buffer=64k")),
        ("nginx-tls.conf", NGINX.replace(":{port};", &nginx_tls)),
        ("haproxy-tls.cfg", HAPROXY.replace("{port}", &format!("{{port}} ssl crt {pem} alpn h2"))),
        ("nginx-bulk.conf", NGINX.replace("proxy_http_version", NGINX_BULK)),
        ("haproxy.cfg", HAPROXY.into()),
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
        ("1m", "x".repeat(1 << 20)),
    ])
}
