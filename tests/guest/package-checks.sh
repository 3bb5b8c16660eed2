#!/bin/bash
# The checks in the guest of `package`. They act as the administrator of one server, so each builds on
# the earlier ones.
# shellcheck source=tests/guest/checks.sh
source checks.sh
# shellcheck source=tests/guest/keys.sh
source keys.sh

export DEBIAN_FRONTEND=noninteractive CURL_CA_BUNDLE=/root/pebble/root.crt

diagnose() { journalctl -q -u corelane -n 12 -o cat; }

# blocks PAGE HEADING LANGUAGE: prints the code blocks of a section that have this language.
blocks() {
    awk -v heading="## $2" -v fence='```'"$3" '
        /^## / { in_section = index($0, heading) == 1 }
        /^```/ { in_block = in_section && $0 == fence; next }
        in_block' "$1" | grep ''
}

property() { systemctl show --property "$1" --value corelane; }

journal() { journalctl -q -u corelane -o cat; }

# Starts the test CA of Let's Encrypt. The system's trust store vouches for its directory.
start_ca() {
    mkdir pebble && cd pebble
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -keyout tls.key \
        -addext subjectAltName=DNS:localhost -addext basicConstraints=critical,CA:FALSE -out tls.crt
    cat tls.crt >> /etc/ssl/certs/ca-certificates.crt
    echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "tls.crt", "privateKey": "tls.key", "httpPort": 80, "tlsPort": 443}}' > config.json
    systemd-run --same-dir -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config config.json
    await curl -fsS --cacert tls.crt -o root.crt https://localhost:15000/roots/0
}

add_flags() { sed -i "s#^CORELANE_FLAGS=\"#&$* #" /etc/default/corelane; }

serves_site() { expect '<h1>Hello</h1>' curl -fsS https://example.com/; }

install_package() {
    [[ $(uname -r) == 6.1.* ]]
    blocks site.md '1.' bash | bash -e
    blocks site.md '2.' bash > steps.sh
    bash -e steps.sh
    expect active systemctl is-active corelane
    expect enabled systemctl is-enabled corelane
    # The filter of system calls lets the shards and the executor for large files use io_uring.
    expect_match '^multiplexing_api:uring' redis-cli info server
    grep -qs storage-bulk "/proc/$(property MainPID)"/task/*/comm
}

site() {
    (start_ca)
    blocks site.md '3.' yaml > /etc/corelane/corelane.yaml
    blocks site.md '4.' ini > /etc/default/corelane
    add_flags --acme-directory https://localhost:14000/dir
    blocks site.md '4.' bash | grep -v ^journalctl | bash -e
    await expect_match 'got a certificate for example.com' journal
    await serves_site
    blocks site.md '5.' bash | bash -e > output
    expect_match '^HTTP/1.1 308' cat output
    expect_match '<h1>Hello</h1>' cat output
    mkdir -p app/api && echo application > app/api/name
    systemd-run --same-dir python3 -m http.server -b 127.0.0.1 -d app 8000
    await expect application curl -fsS https://example.com/api/name
    expect '' sed -nE '/ (WARN|ERROR) /{/8000/!p}' <(journal)
    corelane status --strict
}

ten_restarts() {
    local round
    forget_keys
    write_list
    for round in {1..10}; do
        write_strings "$round"
        [ "$round" != 5 ] || expect OK redis-cli save
        systemctl restart corelane
        await has_loaded_keys
        verify_keys
        serves_site
    done
    expect '' sed -n '/blocking I\/O/p' <(journal)
}

reload() {
    cp /etc/corelane/corelane.yaml site.yaml
    echo 'kind: Unknown' > /etc/corelane/corelane.yaml
    if systemctl reload corelane; then false; fi
    serves_site
    # Only the node can tell that a port is in use, here by its own cache.
    cp site.yaml /etc/corelane/corelane.yaml
    printf '%s\n' 'apiVersion: gateway.networking.k8s.io/v1' 'kind: Gateway' 'metadata: {name: default}' \
        'spec: {listeners: [{name: a, protocol: HTTP, port: 6379}]}' > /etc/corelane/taken.yaml
    corelane validate /etc/corelane
    if systemctl reload corelane; then false; fi
    rm /etc/corelane/taken.yaml
    await expect_match '^corelane: the configuration stays as it was.*6379' journal
    serves_site
    sed 's#value: /api#value: /api/name#' site.yaml > /etc/corelane/corelane.yaml
    mkdir /srv/site/api && echo file > /srv/site/api/other
    systemctl reload corelane
    await expect file curl -fsS https://example.com/api/other
}

is_logged() { curl -fsS "https://example.com/?$1" && grep -q '"status":200' /var/log/corelane/access.log; }

logs_and_socket() {
    add_flags --access-log /var/log/corelane/access.log --resp-socket /run/corelane/redis.sock --worker
    systemctl restart corelane
    await expect PONG redis-cli -s /run/corelane/redis.sock ping
    await is_logged before
    logrotate --force /etc/logrotate.d/corelane
    [ -s /var/log/corelane/access.log.1 ]
    await is_logged after
}

# job NAME SCRIPT [FIELDS]: runs a shell script as a job of the service, and prints its output.
job() {
    cat > "/etc/corelane/$1.yaml" <<END
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: $1}
spec: {command: {argv: [sh, -ec, '$2']${3:+, $3}}}
END
    systemctl reload corelane
    await corelane job ls "$1"
    corelane job run --wait "$1"
}

commands_of_jobs() {
    expect_match 127.0.0.1 job netlink 'ip address'
    expect_match tmpfs job sandbox 'unshare -rmn sh -ec "mount -t tmpfs none /srv; stat -f /srv"'
    # shellcheck disable=SC2016 # the job's shell expands it
    expect_match '^67108864' job limits 'cat /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/memory.max' \
        'limits: {memory: 64Mi}'
    expect_match 'Read-only file system' job files 'touch /tmp/a /var/lib/corelane/a; ! touch /srv/a 2>&1'
}

has_new_process() { [ "$(property SubState)" = running ] && [ "$(property MainPID)" != "$1" ]; }

upgrade() {
    local old client
    old=$(property MainPID)
    write_strings upgrade
    while [ ! -e upgraded ]; do serves_site; sleep 1; done &
    client=$!
    apt-get install -y ./next.deb
    touch upgraded
    wait $client
    await has_new_process "$old"
    await test ! -e "/proc/$old"
    expect /usr/bin/corelane readlink "/proc/$(property MainPID)/exe"
    expect 0 property NRestarts
    verify_keys
    serves_site
}

# The main process is that of the upgrade, which systemd has not started itself.
restart_after_an_upgrade() {
    write_strings restart
    systemctl restart corelane
    expect '' sed -n '/status=9.KILL/p' <(journal)
    await has_loaded_keys
    verify_keys
}

restart_after_a_crash() {
    local old
    old=$(property MainPID)
    expect OK redis-cli config set appendfsync always
    write_strings crash
    kill -9 "$old"
    await has_new_process "$old"
    await has_loaded_keys
    verify_keys
    serves_site
}

first_steps() {
    rm /etc/corelane/*.yaml
    echo 'CORELANE_CONFIG=""' > /etc/default/corelane
    systemctl restart corelane
    await has_loaded_keys
    blocks /usr/share/doc/corelane/docs/tutorials/first-steps.md '' sh | sed 's/-d10s -R1000/-d1s -R20/' > steps.sh
    bash -e steps.sh > output
    expect hello redis-cli get greeting
    expect_match '^hello from the backend' cat output
    expect_match '^HTTP/1.1 429' cat output
    expect_match Succeeded corelane job runs ping
}

removal() {
    apt-get remove -y corelane
    expect inactive property ActiveState
    [ -d /var/lib/corelane/journal ]
    mount -t tmpfs none /var/log/corelane
    touch /var/log/corelane/access.log
    apt-get purge -y corelane
    expect '' ls -A /var/log/corelane
    [ ! -e /var/lib/corelane ]
}

install_with_an_existing_group() {
    userdel corelane
    groupadd --force --system corelane
    dpkg --install next.deb
    expect active systemctl is-active corelane
}

for name in install_package site ten_restarts reload logs_and_socket commands_of_jobs upgrade \
    restart_after_an_upgrade restart_after_a_crash first_steps removal install_with_an_existing_group; do
    check "service::$name" $name
done > /dev/ttyS1 2>&1
summarize > /dev/ttyS1
# Waits until the port has sent all output.
stty -F /dev/ttyS1 onlcr
