# shellcheck shell=bash
# Runs named checks, and prints their results in the format of `cargo test`, which ./test counts.

# Seconds after which a state is no longer expected.
readonly AWAIT_TIMEOUT=300
passed=0 failed=0

# check NAME COMMAND...: runs a command in a subshell that ends at its first error. Its output is only
# printed if it fails, followed by that of the script's function `diagnose`.
check() {
    local log status
    log="$(mktemp)"
    set +e
    (
        set -eE -o pipefail
        trap 'echo "failed in ${FUNCNAME[*]}: $BASH_COMMAND" >&2' ERR
        "${@:2}"
    ) > "$log" 2>&1
    status=$?
    if [ $status = 0 ]; then
        passed=$((passed + 1))
        echo "test $1 ... ok"
    else
        failed=$((failed + 1))
        printf 'test %s ... FAILED\n---- %s ----\n' "$1" "$1"
        tail -n 12 "$log"
        diagnose
    fi
    rm -f "$log"
}

# Prints the totals, and fails if a check has failed.
summarize() {
    local result=ok
    [ $failed = 0 ] || result=FAILED
    echo "test result: $result. $passed passed; $failed failed"
    [ $failed = 0 ]
}

# expect TEXT COMMAND...: the command must succeed and print this text.
expect() {
    local output
    output="$("${@:2}")" && [ "$output" = "$1" ] && return
    printf '%s\nprinted: %.300s\nexpected: %.300s\n' "${*:2}" "$output" "$1" >&2
    return 1
}

# expect_match PATTERN COMMAND...: the command must succeed and print a matching line.
expect_match() {
    local output
    output="$("${@:2}")" && grep -qE "$1" <<< "$output" && return
    printf '%s\nprinted: %.600s\nexpected a match of: %s\n' "${*:2}" "$output" "$1" >&2
    return 1
}

# await COMMAND...: repeats a command until it succeeds.
await() {
    local deadline=$((SECONDS + AWAIT_TIMEOUT)) output
    until output="$("$@" 2>&1)"; do
        [ $SECONDS -lt $deadline ] || { printf 'timeout of: %s\n%s\n' "$*" "$output" >&2; return 1; }
        sleep 0.2
    done
}
