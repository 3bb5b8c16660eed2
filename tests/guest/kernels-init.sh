#!/bin/bash
# The first process of a guest of `kernels`. The kernel's command line sets KERNEL, FILE_SYSTEM and DRIVERS.
export PATH=/bin
# shellcheck source=tests/guest/checks.sh
source /checks.sh
# shellcheck source=tests/guest/keys.sh
source /keys.sh
# shellcheck source=tests/guest/interception.sh
source /interception.sh

readonly LOG=/tmp/node.log

diagnose() { grep -E "WARN|ERROR|panic|^corelane:" $LOG | tail -n 6; dmesg | tail -n 4; }

mount_disk() {
    [[ $(uname -r) == "$KERNEL".* ]]
    if [ "$FILE_SYSTEM" = xfs ]; then
        find /modules -name '*.xz' -exec unxz {} \;
        insmod /modules/libcrc32c.ko
        insmod /modules/xfs.ko
    fi
    await test -b /dev/nvme0n1
    mount -t "$FILE_SYSTEM" /dev/nvme0n1 /disk
    # The root is a tmpfs, where the program's code would count as its memory.
    mv /bin/corelane /disk/corelane
    ln -s /disk/corelane /bin/corelane
    mkdir /disk/site
    echo hello > /disk/site/index.html
    head -c 3000001 /dev/urandom > /tmp/large
    cp /tmp/large /disk/site/large
}

has_ended() { ! grep -qs '^State:.[^Z]' "/proc/$node/status"; }

has_started() { has_ended || { grep -qx ready $LOG && has_loaded_keys; }; }

# start [FLAG]...: starts a node with the check's data directory, and waits for its keys.
start() {
    : > $LOG
    (
        [ -z "${group:-}" ] || echo $BASHPID > "$group/cgroup.procs"
        exec corelane serve --driver "$driver" --shards 2 --key-shards 2 --data-dir /disk/data "$@"
    ) > $LOG 2>&1 &
    node=$!
    await has_started
    has_loaded_keys
    # The fallback to blocking I/O would hide an executor that does not work on this kernel.
    grep -qs storage-bulk /proc/$node/task/*/comm
    expect "" sed -n '/blocking I\/O/p' $LOG
}

stop() {
    kill "$node"
    await has_ended
    wait "$node"
    expect "" sed -n '/blocking I\/O/p' $LOG
}

crash() {
    kill -9 "$node"
    wait "$node" || [ $? = 137 ]
}

# Runs a check with an empty data directory, and ends its node afterwards.
with_new_data() {
    rm -rf /disk/data
    forget_keys
    node=""
    trap '[ -z "$node" ] || { kill -9 $node && wait $node; } 2>/dev/null || true' EXIT
    "$@"
}

restarts() {
    local round
    start
    for round in 1 2 3; do
        write_strings $round
        stop
        start
        verify_keys
    done
}

snapshots() {
    start
    write_strings before
    write_list
    expect OK redis-cli save
    [ -n "$(ls /disk/data/snapshots)" ]
    write_strings after
    stop
    start
    verify_keys
}

has_counted() { [ "$(wc -l < /tmp/counts)" -ge 20 ]; }

# The node dies while a client writes, and after a snapshot was requested.
crashes() {
    local client acknowledged
    start --durability always
    write_strings before
    : > /tmp/counts
    redis-cli -n 1 -r -1 incr counter >> /tmp/counts &
    client=$!
    await has_counted
    expect_match started redis-cli bgsave
    write_strings during
    crash
    wait $client || true
    acknowledged=$(tail -n 1 /tmp/counts)
    start
    verify_keys
    expect_match "^($acknowledged|$((acknowledged + 1)))\$" redis-cli -n 1 get counter
}

# downloads URL [CURL-FLAG]...
downloads() {
    local curl=(curl -fsS --max-time "$AWAIT_TIMEOUT" --cacert /tls.crt "${@:2}")
    expect hello "${curl[@]}" "$1/"
    # First from the disk, then from the page cache.
    sync
    echo 1 > /proc/sys/vm/drop_caches
    "${curl[@]}" "$1/large" | cmp - /tmp/large
    tail -c +2000001 /tmp/large > /tmp/range
    "${curl[@]}" --range 2000000- "$1/large" | cmp - /tmp/range
}

files_and_tls() {
    start --tls-cert /tls.crt --tls-key /tls.key --proxy file:///disk/site \
        --proxy proxied.test=http://127.0.0.1:8081
    downloads http://127.0.0.1:8080
    downloads https://127.0.0.1:8443 --http2
    downloads http://127.0.0.1:8080 --header 'Host: proxied.test'
    expect OK redis-cli --tls --cacert /tls.crt -p 6380 set greeting hello
    expect hello redis-cli get greeting
    stop
}

http3() {
    start --tls-cert /tls.crt --tls-key /tls.key --http3 --proxy file:///disk/site
    rm -rf /tmp/quic
    mkdir /tmp/quic
    gtlsclient --quiet --exit-on-all-streams-close --download /tmp/quic --handshake-timeout "${AWAIT_TIMEOUT}s" \
        127.0.0.1 8443 https://localhost/large
    cmp /tmp/quic/large /tmp/large
    expect "" sed -n '/cannot steer/p' $LOG
    stop
}

# Keys, a snapshot and stalled downloads fill a cgroup v2, in which sockets count as memory.
memory_limit() {
    local group=/sys/fs/cgroup/$driver socket
    mkdir "$group"
    echo 128M > "$group/memory.max"
    start --proxy http://127.0.0.1:8081
    for _ in $(seq 60); do
        exec {socket}<>/dev/tcp/127.0.0.1/8080
        printf 'GET /large HTTP/1.1\r\nHost: a\r\n\r\n' >&"$socket"
    done
    seq 600 | sed 's/.*/SETRANGE key& 250000 x/' | expect_match OOM redis-cli
    expect OK redis-cli save
    crash
    start
    expect OK redis-cli flushall
    await expect OK redis-cli set after 1
    expect "oom_kill 0" grep '^oom_kill ' "$group/memory.events"
    stop
}

# Mixes of consumers, each with a restart. One emulated CPU is too slow for those with three nodes.
memory_mixes() {
    CORELANE_BINARY=/bin/corelane MIX_DIR=/disk \
        expect_match ' 1 passed' black_box --ignored memory_mixes::a_full_node_survives_some
}

main() {
    check "$KERNEL::$FILE_SYSTEM::mount" mount_disk
    httpd -p 127.0.0.1:8081 -h /disk/site </dev/null >/dev/null 2>&1
    for driver in ${DRIVERS//,/ }; do
        for name in restarts snapshots crashes files_and_tls http3 memory_limit; do
            check "$KERNEL::$FILE_SYSTEM::$driver::$name" with_new_data $name
        done
    done
    check "$KERNEL::$FILE_SYSTEM::memory_mixes" memory_mixes
    # Last, since it needs a kernel that has not loaded netfilter's modules yet.
    check "$KERNEL::$FILE_SYSTEM::$driver::interception" with_new_data interception
    summarize
}

busybox mount -t proc proc /proc
busybox --install -s /bin
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
echo +memory > /sys/fs/cgroup/cgroup.subtree_control
mount -t devtmpfs devtmpfs /dev
ip link set lo up
ulimit -n 65536
main > /dev/ttyS1 2>&1
# Waits until the port has sent all output.
stty -F /dev/ttyS1 onlcr
reboot -f
