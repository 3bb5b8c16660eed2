//! The directives of Redis and Valkey that Corelane does not implement: those that it can ignore, and
//! those whose loss would weaken security or durability.

use super::directives::Directive;

/// Name prefixes of Redis directives that are ignored, because Corelane lacks the feature or tunes
/// it differently.
const IGNORED_PREFIXES: &str = "active- aof- bf- cf- cluster- cms- debug- hash- io-threads \
    lazyfree- list- log- lua- min-io-threads- min-replicas- min-slaves- min-string-size- oom-score- \
    primary rdb rdma- repl replica- search- set-max- shutdown- slave- stream- syslog- tls-session- \
    ts- vset- array- asm- key-memory- hotkey";

const IGNORED: &str = "always-show-logo aof_rewrite_cpulist availability_zone bgsave-cpulist \
    bgsave_cpulist bind-source-addr bio-cpulist bio_cpulist client-default-resp crash-log-enabled \
    crash-memcheck-enabled disable-thp dual-channel-replication-enabled enable-debug-assert \
    enable-debug-command enable-module-command enable-protected-configs events-per-io-thread \
    extended-redis-compatibility gopher-enabled hide-user-data-from-log ignore-warnings import-mode \
    jemalloc-bg-thread lazyexpire-nested-arbitrary-keys loading-process-events-interval-bytes \
    loadmodule locale-collate lookahead max-new-connections-per-cycle \
    max-new-tls-connections-per-cycle mptcp proc-title-template \
    propagation-error-behavior req-res-logfile sanitize-dump-payload server-cpulist server_cpulist \
    set-proc-title slaveof slowlog-entry-max-argc slowlog-entry-max-string-len \
    slot-migration-max-failover-repl-bytes socket-mark-id tcp-backlog \
    tls-auth-clients-user tls-auto-reload-interval tls-client-cert-file tls-client-key-file \
    tls-client-key-file-pass tls-cluster tls-dh-params-file tls-prefer-server-ciphers \
    tls-replication tls-ca-cert-dir tls-ciphers tls-ciphersuites tls-key-file-pass tls-protocols \
    key-load-delay unixsocketgroup use-exit-on-panic watchdog-period acl-user-default";

/// Whether Redis or Valkey has a directive of this name that Corelane does not implement.
pub(super) fn is_ignored(name: &str) -> bool {
    IGNORED.split(' ').any(|known| known == name)
        || IGNORED_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
}

/// Why the node must not start with this directive. `has_tls` says whether there is a TLS port.
pub(super) fn rejection(directive: &Directive, has_tls: bool) -> Option<&'static str> {
    let value = directive.text().to_lowercase();
    Some(match (&*directive.name, &*value) {
        ("replicaof" | "slaveof", value) if value != "no one" => {
            "this node cannot be a replica of Redis, and would serve no copy of its keys; copy them \
             with `corelane import --follow`, or replicate with `corelane serve`"
        }
        ("cluster-enabled", "yes") => {
            "this node cannot join a Redis Cluster; shard the cache with `corelane serve`"
        }
        ("min-replicas-to-write" | "min-slaves-to-write", count) if count != "0" => {
            "this node has no replicas, and would acknowledge writes that only it has; replicate \
             with `corelane serve`"
        }
        ("sentinel", _) => {
            "there is no Sentinel mode; each node of a replicated cache answers as one"
        }
        ("unixsocketgroup", group) if !group.is_empty() => {
            "the socket would belong to another group; use a directory with the setgid bit"
        }
        _ if !has_tls || value.is_empty() => return None,
        ("tls-protocols", versions) if !versions.contains("tlsv1.2") => {
            "the TLS port always accepts both TLS 1.2 and 1.3"
        }
        ("tls-ciphers" | "tls-ciphersuites", _) => {
            "the TLS port has a fixed list of AEAD ciphers, which cannot be restricted"
        }
        ("tls-ca-cert-dir", _) => "put the certificates of the CAs into tls-ca-cert-file",
        ("tls-key-file-pass", _) => "the private key must not be encrypted",
        ("tls-auth-clients-user", field) if field != "off" => {
            "certificates select no user, so their clients would act as the default user"
        }
        _ => return None,
    })
}
