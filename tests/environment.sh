# shellcheck shell=bash
# Keeps the results of `./test` independent of the caller's shell and machine. Sourced by `./test`.

# The programs on the PATH of the first tier: those of any Linux, and those that the README asks for.
readonly BASIC_PROGRAMS=(base64 basename bash cat chmod cp cut date dd dirname echo env false grep gzip head id kill
    ln ls mkdir mkfifo mktemp mv nproc printenv printf readlink rm sed seq sh sha256sum sleep sort stat tail tar
    tee test timeout touch tr true uname wc yes as cc gcc ld cargo rustc curl git)

# Unsets the variables with which a tier would run fewer tests, or rewrite the files that it should check.
unset_selecting_variables() {
    local name
    for name in "${!CORELANE_@}" SIM_SEEDS STORAGE_SEEDS; do
        case "${name#CORELANE_}" in
            RUNNER | BINARY | REQUIRE_URING | *_TIMEOUT | MINUTES | SEED | OLD_BINARY | GATEWAY_CRDS) ;;
            *) unset "$name" ;;
        esac
    done
}

# Prints the first temporary folder that suits the tests. The path of a Unix socket has at most 107 bytes,
# LD_PRELOAD cannot hold a space, and some tests run programs that they have written.
usable_tmpdir() {
    local folder program is_executable
    for folder in "${TMPDIR:-}" /tmp /var/tmp /dev/shm "$PWD/target"; do
        [[ $folder =~ ^/[A-Za-z0-9/._-]{1,35}$ ]] && program="$(mktemp -p "$folder" 2>/dev/null)" || continue

        chmod +x "$program" && [ -x "$program" ] && is_executable=true || is_executable=false
        rm -f "$program"
        if $is_executable; then echo "${folder%/}"; return; fi
    done
    false
}

# Prints the path of a program. It skips the links of ccache, which need the compiler later in the PATH.
find_program() {
    local path
    while read -r path; do
        [[ $(readlink -f "$path") == */ccache ]] || { echo "$path"; return; }
    done < <(type -aP "$1")
    false
}

# Prints why io_uring is unavailable, and fails. Only a node notices a seccomp profile.
probe_io_uring() {
    local log="$RESULTS/probe" node
    needs_io_uring || return

    : > "$log"
    env -i "$CORELANE_BINARY" serve --driver uring --shards 1 --durability none --cluster off \
        --resp 127.0.0.1:0 --http 127.0.0.1:0 --admin 127.0.0.1:0 >> "$log" 2>&1 &
    node=$!
    timeout 120 sh -c 'until grep -qx ready "$0" || ! kill -0 "$1" 2>/dev/null; do sleep 0.1; done' "$log" $node
    kill -KILL $node 2>/dev/null
    wait $node 2>/dev/null

    # A node that fails for another reason must fail the tests, too.
    ! grep '^corelane: --driver uring: ' "$log"
}

# Makes the PATH, the HOME and the TMPDIR of the first tier, and chooses its driver.
prepare_first_tier() {
    local program path reason
    mkdir -p "$RESULTS"/basic/{bin,home}
    for program in "${BASIC_PROGRAMS[@]}"; do
        path="$(find_program "$program")" && ln -s "$path" "$RESULTS/basic/bin/$program"
    done

    first_tier_tmp="$(mktemp -d)" && chmod 1777 "$first_tier_tmp" || stop "no temporary folder"

    reason="$(probe_io_uring)" || echo "The first tier has used epoll in place of io_uring: $reason" > "$RESULTS/epoll"
}
