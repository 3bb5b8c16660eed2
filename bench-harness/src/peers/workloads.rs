//! The names, titles and loads of the benchmarks.

use super::{Benchmark, Method, Role};

/// The request of a browser: `Host`, 17 further headers, and a cookie in place of `{cookie}`.
const BROWSER_LOAD: &str = r#"
closed: true
connections: 64
header:
- 'User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36'
- 'Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8'
- 'Accept-Encoding: gzip, deflate, br, zstd'
- 'Accept-Language: en-US,en;q=0.9'
- 'Cache-Control: max-age=0'
- 'Referer: https://shop.example.com/catalog/shoes?page=2'
- 'Origin: https://shop.example.com'
- 'Sec-Ch-Ua: "Chromium";v="140", "Not=A?Brand";v="24"'
- 'Sec-Ch-Ua-Mobile: ?0'
- 'Sec-Ch-Ua-Platform: "Linux"'
- 'Sec-Fetch-Dest: document'
- 'Sec-Fetch-Mode: navigate'
- 'Sec-Fetch-Site: same-origin'
- 'Sec-Fetch-User: ?1'
- 'Upgrade-Insecure-Requests: 1'
- 'Priority: u=0, i'
- 'DNT: 1'
- 'Cookie: {cookie}'
"#;

const fn proxy(
    name: &'static str,
    title: &'static str,
    role: Role,
    load: &'static str,
) -> Benchmark {
    Benchmark { name, title, role, load, method: Method::FixedLoad }
}

/// Defines a cache benchmark. Keys are 16 bytes, values are 64 bytes, and there are 100,000 keys by
/// default.
const fn cache(name: &'static str, title: &'static str, load: &'static str) -> Benchmark {
    Benchmark { name, title, role: Role::Cache, load, method: Method::FixedLoad }
}

const fn curve(benchmark: Benchmark) -> Benchmark {
    Benchmark { method: Method::Curve, ..benchmark }
}

const fn constant_rates(benchmark: Benchmark) -> Benchmark {
    Benchmark { method: Method::ConstantRates, ..benchmark }
}

/// All benchmarks, in the order of `benches/reports/peers.md`.
pub(crate) const BENCHMARKS: [Benchmark; 33] = [
    curve(cache(
        "get-curve",
        "Highest rate of GET within a latency limit, 50 connections",
        "{rate: 16k, mix: get, connections: 50, arrivals: poisson}",
    )),
    curve(proxy(
        "proxy-curve",
        "Highest rate through a proxy within a latency limit, 64 connections",
        Role::Proxy,
        "{rate: 4k, connections: 64, arrivals: poisson}",
    )),
    cache("get", "GET, 50 connections", "{closed: true, mix: get, connections: 50}"),
    cache("set", "SET, 50 connections", "{closed: true, mix: set, connections: 50}"),
    cache(
        "get-pipelined",
        "GET, 50 connections, pipeline of 32",
        "{closed: true, mix: get, connections: 50, pipeline: 32}",
    ),
    cache(
        "set-pipelined",
        "SET, 50 connections, pipeline of 32",
        "{closed: true, mix: set, connections: 50, pipeline: 32}",
    ),
    cache(
        "get-many-keys",
        "GET, pipeline of 32, 4,000,000 keys",
        "{closed: true, mix: get, connections: 50, pipeline: 32, keys: 4M}",
    ),
    cache(
        "set-many-keys",
        "SET, pipeline of 32, 4,000,000 keys",
        "{closed: true, mix: set, connections: 50, pipeline: 32, keys: 4M}",
    ),
    cache(
        "get-32k",
        "GET of 32 KiB, 50 connections",
        "{closed: true, mix: get, connections: 50, keys: 1k, value-bytes: '32768'}",
    ),
    cache(
        "set-32k",
        "SET of 32 KiB, 50 connections",
        "{closed: true, mix: set, connections: 50, keys: 1k, value-bytes: '32768'}",
    ),
    cache(
        "get-1m",
        "GET of 1 MiB, 8 connections",
        "{closed: true, mix: get, connections: 8, keys: '32', value-bytes: '1048576'}",
    ),
    cache(
        "set-1m",
        "SET of 1 MiB, 8 connections",
        "{closed: true, mix: set, connections: 8, keys: '32', value-bytes: '1048576'}",
    ),
    cache(
        "set-2m",
        "SET of 2 MiB, 8 connections",
        "{closed: true, mix: set, connections: 8, keys: '32', value-bytes: '2097152'}",
    ),
    cache(
        "get-latency",
        "Latency of GET at 20,000 requests a second",
        "{rate: 20k, mix: get, connections: 50, arrivals: poisson}",
    ),
    proxy(
        "proxy",
        "GET through a proxy, 64 connections",
        Role::Proxy,
        "{closed: true, connections: 64}",
    ),
    proxy(
        "proxy-latency",
        "Latency of GET through a proxy at 10,000 requests a second",
        Role::Proxy,
        "{rate: 10k, connections: 64, arrivals: poisson}",
    ),
    constant_rates(proxy(
        "proxy-rates",
        "Latency that a proxy adds at constant rates",
        Role::Proxy,
        "{}",
    )),
    proxy(
        "proxy-log",
        "GET through a proxy with an access log, 64 connections",
        Role::LoggingProxy,
        "{closed: true, connections: 64}",
    ),
    proxy(
        "proxy-tls",
        "GET through a proxy with TLS, 64 connections",
        Role::TlsProxy,
        "{closed: true, connections: 64, insecure: true}",
    ),
    proxy(
        "proxy-headers",
        "GET with 18 headers and a cookie of 1.5 KB through a proxy, 64 connections",
        Role::Proxy,
        BROWSER_LOAD,
    ),
    proxy(
        "proxy-close",
        "GET through a proxy, with a new connection for each request",
        Role::Proxy,
        "{closed: true, connections: 32, header: ['Connection: close']}",
    ),
    proxy(
        "proxy-16k",
        "Responses of 16 KiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/16k]}",
    ),
    proxy(
        "proxy-100k",
        "Responses of 100 KiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/100k]}",
    ),
    proxy(
        "proxy-1m",
        "Responses of 1 MiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/1m]}",
    ),
    proxy(
        "proxy-1m-tls",
        "Responses of 1 MiB through a proxy with TLS, 16 connections",
        Role::BulkTlsProxy,
        "{closed: true, connections: 16, path: [/1m], insecure: true}",
    ),
    proxy(
        "proxy-upload",
        "Uploads of 256 KiB through a proxy, 32 connections",
        Role::BulkProxy,
        "{closed: true, connections: 32, path: [/upload], method: POST}",
    ),
    proxy(
        "tcp",
        "Responses of 128 bytes through a TCP proxy, 64 connections",
        Role::TcpProxy,
        "{closed: true, connections: 64, path: [/128]}",
    ),
    proxy(
        "tcp-1m",
        "Responses of 1 MiB through a TCP proxy, 32 connections",
        Role::TcpProxy,
        "{closed: true, connections: 32, path: [/1m]}",
    ),
    proxy(
        "http2-tls",
        "HTTP/2 with TLS and an HTTP/1.1 backend, 8 connections with 16 streams",
        Role::TlsProxy,
        "{closed: true, connections: 8, streams: 16, http2: true, path: [/128], insecure: true}",
    ),
    proxy(
        "http2-1m-tls",
        "Responses of 1 MiB over HTTP/2 with TLS, 4 connections with 4 streams",
        Role::BulkTlsProxy,
        "{closed: true, connections: 4, streams: 4, http2: true, path: [/1m], insecure: true}",
    ),
    proxy(
        "http2-backend",
        "HTTP/1.1 clients and an HTTP/2 backend, 64 connections",
        Role::Http2Proxy,
        "{closed: true, connections: 64, path: [/128]}",
    ),
    proxy(
        "http2",
        "HTTP/2 on both sides, 8 connections with 16 streams",
        Role::Http2Proxy,
        "{closed: true, connections: 8, streams: 16, http2: true, path: [/128]}",
    ),
    proxy(
        "grpc",
        "Unary gRPC, 8 connections with 16 streams",
        Role::Http2Proxy,
        "{closed: true, connections: 8, streams: 16, grpc: true, path: [/bench.Echo/Call], body: hello}",
    ),
];
