# shellcheck shell=bash
# What each part of `./test` needs, and what `./test setup` installs for it. Sourced by `./test`.

# Prints the group of tests/setup that a part needs, if any.
setup_group() {
    case "$1" in
        scripts | external | black-box | shards | applications | checked | release | previous | soak) echo programs ;;
        dependencies) echo cargo-deny ;;
        pods | arm | kernel | kernels | package) echo "$1" ;;
    esac
}

# The `needs_` functions print the missing prerequisite and fail.
needs_programs() {
    local program
    for program in "$@"; do
        command -v "$program" >/dev/null || { echo "${program##*/} is not installed"; return 1; }
    done
}

needs_cargo() { cargo "$1" --version >/dev/null 2>&1 || { echo "cargo $1 is not installed"; false; }; }

needs_io_uring() {
    [ "$(cat /proc/sys/kernel/io_uring_disabled 2>/dev/null || echo 0)" = 0 ] \
        || { echo "io_uring is disabled (sysctl kernel.io_uring_disabled)"; return 1; }
    (ulimit -l 8192) 2>/dev/null || { echo "io_uring needs 8 MiB of locked memory (ulimit -l)"; false; }
}

needs_root() { [ "$(id -u)" = 0 ] || { echo "it needs root, for network namespaces and mounts"; false; }; }

needs_x86_64() { [ "$(uname -m)" = x86_64 ] || { echo "it runs programs for x86-64"; false; }; }

needs_black_box() {
    local files
    files="$(ulimit -Hn)"
    [ "$files" = unlimited ] || [ "$files" -ge 20000 ] \
        || { echo "it needs 20,000 open files (ulimit -Hn)"; return 1; }
    needs_io_uring
}

needs_user_namespaces() { unshare --user true 2>/dev/null || { echo "user namespaces are disabled"; false; }; }

# Waits for the installation, which runs beside the parts that do not need it.
needs_setup() {
    local group
    group="$(setup_group "$1")"
    [ -n "$group" ] || return 0

    until [ -e "$RESULTS/setup.ended" ]; do sleep 1; done
    [ -e "$RESULTS/$group.installed" ] || { echo "./test setup $group could not install everything"; false; }
}

# Prints why a part cannot run here, and fails.
requirements() {
    needs_setup "$1" || return
    case "$1" in
        format) needs_cargo fmt ;;
        lints) needs_cargo clippy ;;
        unit | simulator | memory) needs_io_uring ;;
        shards) needs_black_box ;;
        external | black-box | checked | release | previous) needs_root && needs_black_box ;;
        soak) needs_root && needs_black_box && needs_x86_64 ;;
        arm) needs_programs curl openssl ;;
        pods) needs_root && needs_user_namespaces ;;
        kernel | kernels) needs_x86_64 ;;
        package) needs_root && needs_x86_64 ;;
    esac
}
