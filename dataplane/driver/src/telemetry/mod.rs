//! Per-shard metrics that other threads read without a lock.
//!
//! Only the shard writes its counters. Histograms are too large for atomics, so a reader passes
//! empty histograms through a [`Mailbox`] and gets them back filled.

mod mailbox;
mod stages;
mod time_counts;

pub use mailbox::Mailbox;
pub use stages::{Latency, STAGES, StageTimes, Stages};

use store::stats::Counter;

use crate::driver::PathCounts;

/// Describes one counter or gauge of the statistics type `S` for the metrics page.
pub struct Metric<S> {
    /// The snake-case name, without the prefix and `_total`.
    pub name: &'static str,
    /// The HELP text.
    pub help: &'static str,
    /// True for a counter, false for a gauge.
    pub counter: bool,
    /// The label name and value that distinguish this series from others of the same name.
    pub label: Option<(&'static str, &'static str)>,
    /// Reads the current value.
    pub read: fn(&S) -> u64,
}

/// Defines a statistics struct together with its table of [`Metric`]s.
macro_rules! counts {
    ($(#[$doc:meta])* $stats:ident, $all:ident:
     $($kind:ident $name:ident $([$displayed:literal $(, $label:literal = $value:literal)?])?: $help:literal;)*) => {
        $(#[$doc])*
        #[derive(Debug, Default)]
        pub struct $stats {
            $(#[doc = $help] pub $name: Counter,)*
        }

        /// The metric descriptions for all fields of the statistics struct.
        pub const $all: &[Metric<$stats>] = &[$(Metric {
            name: counts!(@name $name $($displayed)?),
            help: $help,
            counter: counts!(@$kind),
            label: counts!(@label $($($label $value)?)?),
            read: |stats| stats.$name.get(),
        },)*];
    };
    (@counter) => { true };
    (@gauge) => { false };
    (@name $name:ident) => { stringify!($name) };
    (@name $name:ident $displayed:literal) => { $displayed };
    (@label) => { None };
    (@label $label:literal $value:literal) => { Some(($label, $value)) };
}

counts! {
    /// Statistics of one shard's event loop.
    LoopStats, LOOP_METRICS:
    counter turns: "Turns of the event loop.";
    counter cpu_ns: "CPU time of the shard's thread in nanoseconds, including its system calls.";
    counter busy_ns: "Nanoseconds that the shard spent outside of waiting for events.";
    counter wait_ns: "Nanoseconds that the shard spent waiting for events, including the receiving and sending that the kernel does meanwhile.";
    counter batches: "Batches of commands executed.";
    counter received_bytes: "Bytes received.";
    counter sent_bytes: "Bytes sent.";
    counter received_buffered ["socket_received_bytes", "path" = "buffer"]: "Bytes received on all connections of the shard: into a buffer, directly into a value, or by splice.";
    counter received_direct ["socket_received_bytes", "path" = "direct"]: "Bytes received on all connections of the shard: into a buffer, directly into a value, or by splice.";
    counter received_spliced ["socket_received_bytes", "path" = "splice"]: "Bytes received on all connections of the shard: into a buffer, directly into a value, or by splice.";
    counter sent_copied ["socket_sent_bytes", "path" = "copy"]: "Bytes sent on all connections of the shard: with a copy, by splice, with SEND_ZC, or with SEND_ZC that the kernel turned into a copy.";
    counter sent_spliced ["socket_sent_bytes", "path" = "splice"]: "Bytes sent on all connections of the shard: with a copy, by splice, with SEND_ZC, or with SEND_ZC that the kernel turned into a copy.";
    counter sent_zero_copy ["socket_sent_bytes", "path" = "zero_copy"]: "Bytes sent on all connections of the shard: with a copy, by splice, with SEND_ZC, or with SEND_ZC that the kernel turned into a copy.";
    counter sent_zero_copy_fallback ["socket_sent_bytes", "path" = "zero_copy_fallback"]: "Bytes sent on all connections of the shard: with a copy, by splice, with SEND_ZC, or with SEND_ZC that the kernel turned into a copy.";
    counter receives: "Receive completions.";
    counter sends: "Payloads sent.";
    counter pauses: "Times that the node stopped receiving from a client because it had too much unprocessed data.";
    counter journal_waits: "Times that a write had to wait because the journal's disk was too slow.";
    gauge journal_waiting_connections: "Connections whose writes wait for the journal's disk.";
    gauge snapshot_turn_ns: "Longest turn of the event loop during the last snapshot, in nanoseconds of CPU time.";
    gauge snapshot_step_ns: "Longest step of the last snapshot, in nanoseconds of CPU time.";
    counter starved_receives: "Receives that waited because all receive buffers were full.";
    counter runs: "Groups of pipelined Redis writes for several shards that ran as one operation. Not about runs of jobs.";
    counter run_requests: "Requests in such groups.";
    counter long_scripts: "Scripts that took longer than their share of a turn.";
    counter large_operations: "Operations over several shards with thousands of keys.";
    counter replies_apart: "Replies to other shards that did not fit the message with the others.";
    gauge connections: "Open connections.";
    gauge paused_connections: "Connections from which the node does not receive because they have too much unprocessed data.";
    gauge pooled_buffers: "Reply buffers that are kept for reuse.";
    gauge pending_output_bytes: "Bytes of replies that clients have not read yet.";
    gauge parked_commands: "Commands that wait for an operation over several shards.";
    counter accepted_connections: "Connections accepted.";
    counter cluster_connections: "Connections accepted on the shard's cluster port.";
    counter relayed_connections: "Redis clients that this node has relayed to the primary.";
    counter relay_links: "Redis clients that other nodes have relayed to this primary.";
    counter resp_proxy_connections: "Connections accepted on the proxy port for plain Redis clients.";
    counter resp_proxy_lost_requests: "Requests of that port whose link to a primary broke before the reply.";
    counter departed_connections: "Connections that have ended.";
    counter refused_clients ["refused_connections", "reason" = "maxclients"]: "Connections refused, by reason.";
    counter refused_no_primary ["refused_connections", "reason" = "no_primary"]: "Connections refused, by reason.";
    counter refused_descriptors ["refused_connections", "reason" = "descriptors"]: "Connections refused, by reason.";
    counter refused_accepts ["refused_connections", "reason" = "failed"]: "Connections refused, by reason.";
    counter refused_draining ["refused_connections", "reason" = "draining"]: "Connections refused, by reason.";
    counter refused_dispatch ["refused_connections", "reason" = "server_name"]: "Connections refused, by reason.";
    counter refused_header ["refused_connections", "reason" = "proxy_header"]: "Connections refused, by reason.";
    counter closed_protocol ["closed_connections", "reason" = "protocol"]: "Connections closed, by reason.";
    counter closed_query ["closed_connections", "reason" = "query_limit"]: "Connections closed, by reason.";
    counter closed_drained ["closed_connections", "reason" = "drained"]: "Connections closed, by reason.";
    counter closed_http ["closed_connections", "reason" = "http_request"]: "Connections closed, by reason.";
    counter closed_output ["closed_connections", "reason" = "output_limit"]: "Connections closed, by reason.";
    counter closed_evicted ["closed_connections", "reason" = "evicted"]: "Connections closed, by reason.";
    counter closed_idle ["closed_connections", "reason" = "idle"]: "Connections closed, by reason.";
    counter closed_killed ["closed_connections", "reason" = "killed"]: "Connections closed, by reason.";
    counter closed_failed ["closed_connections", "reason" = "failed"]: "Connections closed, by reason.";
    counter closed_peer ["closed_connections", "reason" = "peer"]: "Connections closed, by reason.";
    counter closed_quit ["closed_connections", "reason" = "quit"]: "Connections closed, by reason.";
    counter closed_failover ["closed_connections", "reason" = "failover"]: "Connections closed, by reason.";
    counter closed_memory ["closed_connections", "reason" = "memory"]: "Connections closed, by reason.";
}

impl LoopStats {
    /// Publishes the I/O driver's counters as metrics of the event loop.
    pub fn set_path_counts(&self, counts: PathCounts) {
        self.received_buffered.set(counts.received_buffered);
        self.received_direct.set(counts.received_direct);
        self.received_spliced.set(counts.received_spliced);
        self.sent_copied.set(counts.sent_copied);
        self.sent_spliced.set(counts.sent_spliced);
        self.sent_zero_copy.set(counts.sent_zero_copy);
        self.sent_zero_copy_fallback.set(counts.sent_zero_copy_fallback);
    }
}

counts! {
    /// TLS statistics of one shard.
    TlsStats, TLS_METRICS:
    gauge connections ["tls_connections"]: "Open TLS connections of clients and to backends.";
    counter full ["tls_handshakes", "kind" = "full"]: "Completed TLS handshakes, with a new session (full) or an earlier one (resumed).";
    counter resumed ["tls_handshakes", "kind" = "resumed"]: "Completed TLS handshakes, with a new session (full) or an earlier one (resumed).";
    counter failed_timeout ["tls_handshake_failures", "reason" = "timeout"]: "Failed TLS handshakes, by reason.";
    counter failed_closed ["tls_handshake_failures", "reason" = "closed"]: "Failed TLS handshakes, by reason.";
    counter failed_not_tls ["tls_handshake_failures", "reason" = "not_tls"]: "Failed TLS handshakes, by reason.";
    counter failed_incompatible ["tls_handshake_failures", "reason" = "incompatible"]: "Failed TLS handshakes, by reason.";
    counter failed_certificate ["tls_handshake_failures", "reason" = "certificate"]: "Failed TLS handshakes, by reason.";
    counter failed_refused ["tls_handshake_failures", "reason" = "refused"]: "Failed TLS handshakes, by reason.";
    counter failed_protocol ["tls_handshake_failures", "reason" = "protocol"]: "Failed TLS handshakes, by reason.";
    counter rsa_steps ["tls_rsa_handshake_steps"]: "Steps of TLS handshakes with an RSA certificate, which run on a thread beside the shard.";
    counter broken ["tls_broken_connections"]: "TLS connections closed because received data could not be decrypted.";
}

counts! {
    /// Statistics of one shard's TCP proxy.
    TcpStats, TCP_METRICS:
    gauge connections ["tcp_connections", "side" = "client"]: "Open connections of TCP routes, by side.";
    gauge upstreams ["tcp_connections", "side" = "upstream"]: "Open connections of TCP routes, by side.";
    counter accepted ["tcp_accepted_connections"]: "Accepted connections of TCP clients.";
    counter departed ["tcp_departed_connections"]: "Ended connections of TCP clients.";
    counter refused_clients ["tcp_refused_connections", "reason" = "too_many_clients"]: "Refused connections of TCP clients, by reason.";
    counter refused_draining ["tcp_refused_connections", "reason" = "draining"]: "Refused connections of TCP clients, by reason.";
    counter client_bytes ["tcp_received_bytes", "side" = "client"]: "Bytes received on connections of TCP routes, by side.";
    counter upstream_bytes ["tcp_received_bytes", "side" = "upstream"]: "Bytes received on connections of TCP routes, by side.";
    counter pauses ["tcp_pauses"]: "Times that the node stopped receiving from one side of a TCP connection because the other side read too slowly.";
    counter retries ["tcp_retries"]: "Connection attempts to another endpoint after a failed one.";
    counter ejections ["tcp_ejections"]: "Times that an endpoint was paused after failures.";
    counter closed_done ["tcp_closed_connections", "cause" = "done"]: "Ended connections of TCP clients, by cause.";
    counter closed_no_route ["tcp_closed_connections", "cause" = "no_route"]: "Ended connections of TCP clients, by cause.";
    counter closed_denied ["tcp_closed_connections", "cause" = "denied"]: "Ended connections of TCP clients, by cause.";
    counter closed_no_endpoint ["tcp_closed_connections", "cause" = "no_endpoint"]: "Ended connections of TCP clients, by cause.";
    counter closed_overloaded ["tcp_closed_connections", "cause" = "overloaded"]: "Ended connections of TCP clients, by cause.";
    counter closed_circuit_open ["tcp_closed_connections", "cause" = "circuit_open"]: "Ended connections of TCP clients, by cause.";
    counter closed_no_descriptor ["tcp_closed_connections", "cause" = "no_descriptor"]: "Ended connections of TCP clients, by cause.";
    counter closed_no_memory ["tcp_closed_connections", "cause" = "no_memory"]: "Ended connections of TCP clients, by cause.";
    counter closed_no_port ["tcp_closed_connections", "cause" = "no_port"]: "Ended connections of TCP clients, by cause.";
    counter closed_connect_failed ["tcp_closed_connections", "cause" = "connect_failed"]: "Ended connections of TCP clients, by cause.";
    counter closed_upstream_tls ["tcp_closed_connections", "cause" = "upstream_tls"]: "Ended connections of TCP clients, by cause.";
    counter closed_connect_timeout ["tcp_closed_connections", "cause" = "connect_timeout"]: "Ended connections of TCP clients, by cause.";
    counter closed_client_tls ["tcp_closed_connections", "cause" = "client_tls"]: "Ended connections of TCP clients, by cause.";
    counter closed_client_reset ["tcp_closed_connections", "cause" = "client_reset"]: "Ended connections of TCP clients, by cause.";
    counter closed_upstream_reset ["tcp_closed_connections", "cause" = "upstream_reset"]: "Ended connections of TCP clients, by cause.";
    counter closed_idle ["tcp_closed_connections", "cause" = "idle"]: "Ended connections of TCP clients, by cause.";
}

counts! {
    /// Statistics of one shard's HTTP proxy.
    ProxyStats, PROXY_METRICS:
    gauge connections ["http_connections", "side" = "client"]: "Open HTTP connections, by side.";
    gauge upstreams ["http_connections", "side" = "upstream"]: "Open HTTP connections, by side.";
    gauge pending_requests ["http_pending_requests"]: "Requests that wait because their Service has reached the limit of parallel requests.";
    gauge idle_upstreams ["http_idle_upstreams"]: "Idle connections to backends.";
    counter accepted ["http_accepted_connections"]: "Accepted connections of HTTP clients.";
    counter departed ["http_departed_connections"]: "Ended connections of HTTP clients.";
    counter dialled ["http_dialled_connections"]: "Connections opened to backends.";
    counter reused ["http_reused_connections"]: "Requests on a reused connection to a backend.";
    counter private_dropped ["http_dropped_private_connections"]: "Private backend connections that were closed because of a limit.";
    counter late_loans ["http_late_loans"]: "Requests that waited in vain for an idle connection of another shard.";
    counter borrowed ["http_borrowed_connections"]: "Idle backend connections taken from another shard.";
    counter lent ["http_lent_connections"]: "Idle backend connections given to another shard.";
    counter requests ["http_requests"]: "Requests with a complete and valid head.";
    counter answered_1xx ["http_responses", "class" = "1xx"]: "Responses, by class of their status.";
    counter answered_2xx ["http_responses", "class" = "2xx"]: "Responses, by class of their status.";
    counter answered_3xx ["http_responses", "class" = "3xx"]: "Responses, by class of their status.";
    counter answered_4xx ["http_responses", "class" = "4xx"]: "Responses, by class of their status.";
    counter answered_5xx ["http_responses", "class" = "5xx"]: "Responses, by class of their status.";
    counter retries_died ["http_retries", "why" = "died"]: "Requests sent again, by reason.";
    counter retries_refused ["http_retries", "why" = "refused"]: "Requests sent again, by reason.";
    counter retries_connect ["http_retries", "why" = "connect"]: "Requests sent again, by reason.";
    counter retries_status ["http_retries", "why" = "status"]: "Requests sent again, by reason.";
    counter retries_timeout ["http_retries", "why" = "timeout"]: "Requests sent again, by reason.";
    counter retries_denied ["http_retries_denied"]: "Requests not sent again because the retry budget was used up.";
    counter checks_passed ["http_health_checks", "outcome" = "passed"]: "Health checks of endpoints, by outcome.";
    counter checks_failed ["http_health_checks", "outcome" = "failed"]: "Health checks of endpoints, by outcome.";
    gauge endpoints_down ["http_endpoints_down"]: "Endpoints that get no requests because their health checks fail.";
    counter ejections ["http_ejections"]: "Times that an endpoint was paused after failures.";
    counter unsolicited ["http_unsolicited"]: "Connections closed because a backend sent data without a request.";
    counter received_bytes ["http_received_bytes", "side" = "client"]: "Bytes received on HTTP connections, by side.";
    counter upstream_bytes ["http_received_bytes", "side" = "upstream"]: "Bytes received on HTTP connections, by side.";
    counter pauses ["http_pauses", "side" = "client"]: "Times that the node stopped receiving from one side because the other side read too slowly.";
    counter upstream_pauses ["http_pauses", "side" = "upstream"]: "Times that the node stopped receiving from one side because the other side read too slowly.";
    counter tunnels ["http_tunnels"]: "HTTP connections upgraded to another protocol.";
    counter http2_requests ["http2_requests"]: "Requests of HTTP/2 clients.";
    counter http2_errors ["http2_closed_connections", "cause" = "protocol_error"]: "HTTP/2 connections that the node closed with an error, by cause.";
    counter http2_limits ["http2_closed_connections", "cause" = "limit"]: "HTTP/2 connections that the node closed with an error, by cause.";
    counter http3_requests ["http3_requests"]: "Requests of HTTP/3 clients.";
    counter http3_connections ["http3_handshakes", "outcome" = "completed"]: "QUIC handshakes, by outcome. With `retry`, the client was asked to prove its address first.";
    counter http3_failed_handshakes ["http3_handshakes", "outcome" = "failed"]: "QUIC handshakes, by outcome. With `retry`, the client was asked to prove its address first.";
    counter http3_retries ["http3_handshakes", "outcome" = "retry"]: "QUIC handshakes, by outcome. With `retry`, the client was asked to prove its address first.";
    counter http3_errors ["http3_closed_connections", "cause" = "protocol_error"]: "HTTP/3 connections that the node closed with an error, by cause.";
    counter http3_limits ["http3_closed_connections", "cause" = "limit"]: "HTTP/3 connections that the node closed with an error, by cause.";
    counter http3_dropped_datagrams ["http3_dropped_datagrams"]: "Received UDP datagrams that belong to no QUIC connection and begin none.";
    counter http3_failed_sends ["http3_failed_sends"]: "Sends of UDP datagrams that the kernel refused, because its buffer was full or they exceeded the MTU.";
    counter mirrors_sent ["http_mirrored_requests", "outcome" = "sent"]: "Copies of requests for a RequestMirror filter, by outcome.";
    counter mirrors_dropped ["http_mirrored_requests", "outcome" = "dropped"]: "Copies of requests for a RequestMirror filter, by outcome.";
    counter compressed ["http_compressed_responses", "outcome" = "compressed"]: "Responses that a Compression filter has selected, by outcome. They are skipped while all encoders of the shard are in use.";
    counter not_compressed ["http_compressed_responses", "outcome" = "skipped"]: "Responses that a Compression filter has selected, by outcome. They are skipped while all encoders of the shard are in use.";
    counter bodies_buffered ["http_buffered_bodies", "outcome" = "buffered"]: "Request bodies of rules with bufferBody, by outcome. They are streamed if they exceed maxSize or the memory for all of them.";
    counter bodies_too_long ["http_buffered_bodies", "outcome" = "too_long"]: "Request bodies of rules with bufferBody, by outcome. They are streamed if they exceed maxSize or the memory for all of them.";
    counter bodies_without_memory ["http_buffered_bodies", "outcome" = "no_memory"]: "Request bodies of rules with bufferBody, by outcome. They are streamed if they exceed maxSize or the memory for all of them.";
    gauge static_file_memory ["http_static_file_bytes"]: "Memory of cached static files and their compressed copies.";
    gauge spool_memory ["http_spool_bytes", "place" = "memory"]: "Bytes of bodies in the spool, by place.";
    gauge spool_disk ["http_spool_bytes", "place" = "disk"]: "Bytes of bodies in the spool, by place.";
    counter spool_request_files ["http_spool_files", "body" = "request"]: "Files that the spool has begun, by the kind of their body.";
    counter spool_response_files ["http_spool_files", "body" = "response"]: "Files that the spool has begun, by the kind of their body.";
    counter spool_request_limits ["http_spool_limited_bodies", "limit" = "request"]: "Bodies that the spool could not take whole, by the limit that they reached. A request then gets 413 or 503, and a response goes on at the pace of its client.";
    counter spool_client_limits ["http_spool_limited_bodies", "limit" = "client"]: "Bodies that the spool could not take whole, by the limit that they reached. A request then gets 413 or 503, and a response goes on at the pace of its client.";
    counter spool_node_limits ["http_spool_limited_bodies", "limit" = "node"]: "Bodies that the spool could not take whole, by the limit that they reached. A request then gets 413 or 503, and a response goes on at the pace of its client.";
    counter spool_disk_limits ["http_spool_limited_bodies", "limit" = "disk"]: "Bodies that the spool could not take whole, by the limit that they reached. A request then gets 413 or 503, and a response goes on at the pace of its client.";
    counter lua_ok ["http_lua_runs", "result" = "ok"]: "Runs of the scripts of Lua filters, by result: ended, failed with an error or at a limit, not ended within the timeout or without the cache, or aborted with the request.";
    counter lua_error ["http_lua_runs", "result" = "error"]: "Runs of the scripts of Lua filters, by result: ended, failed with an error or at a limit, not ended within the timeout or without the cache, or aborted with the request.";
    counter lua_unavailable ["http_lua_runs", "result" = "unavailable"]: "Runs of the scripts of Lua filters, by result: ended, failed with an error or at a limit, not ended within the timeout or without the cache, or aborted with the request.";
    counter lua_aborted ["http_lua_runs", "result" = "aborted"]: "Runs of the scripts of Lua filters, by result: ended, failed with an error or at a limit, not ended within the timeout or without the cache, or aborted with the request.";
    counter lua_cpu_ns ["http_lua_cpu_ns"]: "CPU time of the scripts of Lua filters in nanoseconds, without their commands.";
    gauge lua_waiting ["http_lua_waiting_scripts"]: "Scripts of Lua filters that wait for a command or for their next time slice.";
    counter lua_queued ["http_lua_queued_requests"]: "Requests that had to queue for a Lua state: in a burst, or while 256 scripts of their shard were waiting.";
    counter rls_ok ["rls_descriptors", "result" = "ok"]: "Descriptors that Envoy has sent to --rls, by result. An unknown one matches no limit and is admitted.";
    counter rls_over_limit ["rls_descriptors", "result" = "over_limit"]: "Descriptors that Envoy has sent to --rls, by result. An unknown one matches no limit and is admitted.";
    counter rls_unknown ["rls_descriptors", "result" = "unknown"]: "Descriptors that Envoy has sent to --rls, by result. An unknown one matches no limit and is admitted.";
    counter missing_usage ["http_missing_usage"]: "Successful responses without the number that the chargeAfter of a limit names, once for each such limit.";
    counter would_deny ["http_dry_run_denials"]: "Requests that an AccessPolicy with dryRun would have refused.";
    counter spans ["trace_spans", "fate" = "passed_on"]: "Trace spans by result: passed on to the exporter, lost because of a full queue, or failed to send.";
    counter lost_spans ["trace_spans", "fate" = "lost"]: "Trace spans by result: passed on to the exporter, lost because of a full queue, or failed to send.";
    counter failed_spans ["trace_spans", "fate" = "failed"]: "Trace spans by result: passed on to the exporter, lost because of a full queue, or failed to send.";
    counter logged ["access_log_lines", "fate" = "passed_on"]: "Access log lines by result: passed on to the file, lost because of a full queue, or failed to write.";
    counter lost_lines ["access_log_lines", "fate" = "lost"]: "Access log lines by result: passed on to the file, lost because of a full queue, or failed to write.";
    counter failed_lines ["access_log_lines", "fate" = "failed"]: "Access log lines by result: passed on to the file, lost because of a full queue, or failed to write.";
    gauge pending ["http_pending_bytes"]: "Bytes that HTTP peers have not read yet.";
    counter bursts ["http_bursts"]: "Times that the proxy returned buffer memory to the system after a burst.";
}
