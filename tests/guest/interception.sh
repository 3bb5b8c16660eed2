# shellcheck shell=bash
# Checks `corelane intercept --port` on the guest's kernel, for callers in a second network namespace.
# shellcheck disable=SC2154 # kernels-init.sh sets `node` and `driver`

readonly SIDECAR_LOG=/tmp/sidecar.log

outside() { nsenter -t "$caller" -n "$@"; }

has_own_network() { [ "$(readlink "/proc/$caller/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }

# This machine has the addresses that end with 1. The firewall admits those with 2, but not those with 3.
connect_caller() {
    local host
    echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
    unshare -n sleep 100000 &
    caller=$!
    await has_own_network
    outside sh -c 'echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad'

    ip link add veth1 type veth
    ip link set veth0 netns "$caller"
    ip address add 192.0.2.1/24 dev veth1
    ip address add 2001:db8::1/64 dev veth1
    ip link set veth1 up
    for host in 2 3; do
        outside ip address add 192.0.2.$host/24 dev veth0
        outside ip address add 2001:db8::$host/64 dev veth0
    done
    outside ip link set veth0 up

    nft -f - <<< 'table inet firewall { chain input { type filter hook input priority 0
        iif lo accept; ct state established accept; tcp dport 15006 accept
        ip saddr 192.0.2.2 tcp dport 9000 accept; ip6 saddr 2001:db8::2 tcp dport 9000 accept
        meta l4proto tcp reject with tcp reset; }; }'
}

# Prints, for each address of the caller, the client address that the program sees.
seen_addresses() {
    local host curl=(outside curl -fs --max-time "$AWAIT_TIMEOUT")
    for host in 2 3; do
        "${curl[@]}" --interface 192.0.2.$host http://192.0.2.1:9000/cgi-bin/client || echo none
        "${curl[@]}" --interface 2001:db8::$host 'http://[2001:db8::1]:9000/cgi-bin/client' || echo none
    done | xargs
}

has_problem() { { corelane status || true; } | grep -q interception_outdated; }

interception() {
    local direct='[::ffff:192.0.2.2] [2001:db8::2] none none' token
    trap 'kill -9 $node $caller $program $sidecar 2>/dev/null || true' EXIT
    depmod
    connect_caller

    mkdir -p /tmp/program/cgi-bin
    # shellcheck disable=SC2016 # the program expands it
    printf '#!/bin/sh\nprintf "\\r\\n%%s\\n" "$REMOTE_ADDR"\n' > /tmp/program/cgi-bin/client
    chmod 755 /tmp/program/cgi-bin/client
    httpd -f -p 9000 -h /tmp/program &
    program=$!
    await expect "$direct" seen_addresses

    start --peer 127.0.0.1:7900
    await corelane cluster token --service api -q
    token="$(corelane cluster token --service api -q)"
    mkdir -p /etc
    echo 'sidecar:x:1337:1337::/:/bin/sh' > /etc/passwd
    start-stop-daemon -S -c sidecar -n sidecar -a /bin/corelane -- \
        sidecar --join "$token" --driver "$driver" --transparent --port 9000 > $SIDECAR_LOG 2>&1 &
    sidecar=$!
    await grep -qx ready $SIDECAR_LOG

    # A kernel without `dup` gets the plain redirect, which admits all callers as local ones.
    find /lib/modules -name 'nft_dup_ipv4.ko*' -exec mv {} {}.hidden \;
    expect_match 'release 0.5.0' sh -c 'corelane intercept --user 1337 --no-dns --port 9000 2>&1'
    expect_match '^\[::ffff:192.0.2.1\] ' seen_addresses
    await has_problem

    find /lib/modules -name '*.hidden' -exec sh -c 'mv "$1" "${1%.hidden}"' sh {} \;
    corelane intercept --user 1337 --no-dns --port 9000
    expect "$direct" seen_addresses

    # These callers have passed the sidecar, since nobody gets in without it.
    kill -9 $sidecar
    await expect "none none none none" seen_addresses
    corelane intercept --remove
    expect "$direct" seen_addresses
    nft flush ruleset
}
