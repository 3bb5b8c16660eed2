# shellcheck shell=bash
# The parts of `./test`, by tier. Sourced by `./test`, which calls `run_NAME` for each.
# CORELANE_TESTS selects tests by their marks: see tests/select.

readonly FIRST_TIER=(
    "basic-unit      the tests of the crates that have no mark, and a few seeds of each simulator"
    "basic-black-box the tests of the binary that have no mark"
)
readonly CI_TIER=(
    "format          rustfmt"
    "lints           clippy, on all targets"
    "scripts         linters for shell, Python and JavaScript; types and built files of the console"
    "dependencies    licences, sources and bans"
    "unit            slow tests of the crates and simulators; a sample of the exhaustive ones"
    "external        tests of the crates that need other programs; a sample of the gaps between polls"
    "models          all interleavings of rings, doorbells and publication"
    "sanitizer       data races and memory errors in the same"
    "black-box       the binary with real clients and peers; tests about sockets on both drivers"
    "shards          clients get the same replies with 2, 3 and 4 shards"
    "applications    examples/shop behind Corelane, and behind nginx with Valkey"
)
readonly RELEASE_TIER=(
    "checked         every test with all its cases, on both drivers, optimised and with assertions; also with quota zero"
    "release         every black-box test with the release build, and the gaps between polls"
    "memory          memory errors in Lua, the store and the drivers"
    "previous        the black-box tests of the last release or of COMMIT, and an upgrade from it"
    "soak            real nodes under random faults, and through simulated weeks"
    "arm             a build for aarch64 under QEMU, alone and with this one"
    "kernels         restarts, crashes, files and TLS in QEMU: Linux 6.1 and 6.12, ext4 and XFS"
    "package         the tarball, the image, and the Debian package under systemd in QEMU"
    "pods            the image and the chart on a Kubernetes node with real pods"
)
readonly SUBSETS=(
    "simulator       only the simulators of \`checked\`"
    "fuzz            only the fuzz corpus"
    "kernel          only Linux 6.1 with ext4 of \`kernels\`"
)

readonly SHOP_PYTHON="$CACHE/shop/venv/bin/python"
# Number of concurrent black-box tests. Most of them wait for a server rather than compute.
readonly AT_ONCE=4
# These tiers run one in so many cases of an exhaustive test.
readonly FIRST_TIER_SAMPLE=50 CI_SAMPLE=15
readonly EVERY_TEST="basic sampled slow external all"
# Always the whole workspace: for single crates, cargo would choose other features of their dependencies.
readonly CARGO_TEST=(cargo test --config "$CORELANE_RUNNER" --workspace --locked --no-fail-fast)
# The lints compile the examples, and there are no doc tests.
readonly CRATE_TESTS=(--lib --bins --tests)
readonly BLACK_BOX_TESTS=(--test black_box --test idle_connections --test tcp_proxy)

# Builds the binaries and test programs that the first two tiers share.
build_tests() {
    # cargo ignores the names of test programs beside `--tests`.
    cargo build --workspace --locked --bins "${BLACK_BOX_TESTS[@]}" && cargo build --workspace --locked --tests
}

# Builds the binary in a profile, for the black-box tests. Naming a test program makes cargo choose the
# features of the test build, so that the libraries are compiled once.
use_binary() {
    local shared=(--test layers)
    [ "$1" = checked ] || shared=()
    cargo build --workspace --profile "$1" --locked --bins "${shared[@]}" \
        || { step "the $1 build" false; return 1; }
    export CORELANE_BINARY="$CARGO_TARGET_DIR/$1/corelane"
}

basic_tests() { # NAME CLASSES ARGUMENT...
    local -x CORELANE_BASIC="$RESULTS/basic" CORELANE_TESTS="$2" TMPDIR="$first_tier_tmp"
    local without_uring=()
    [ ! -e "$RESULTS/epoll" ] || without_uring=(env -u CORELANE_REQUIRE_URING)
    tests "$1" "${without_uring[@]}" "${CARGO_TEST[@]}" "${@:3}"
}

run_basic-unit() {
    basic_tests basic-unit basic "${CRATE_TESTS[@]}"
    CORELANE_SAMPLE=$FIRST_TIER_SAMPLE basic_tests "basic-unit: seeds" sampled "${CRATE_TESTS[@]}"
}

run_basic-black-box() {
    [ ! -e "$RESULTS/epoll" ] || local -x CORELANE_DRIVER=epoll

    # The tests of a program share its descriptors, and each may need 1,024.
    local threads=$AT_ONCE
    [ "$(ulimit -n)" -ge $((AT_ONCE * 1024)) ] || threads=1
    basic_tests basic-black-box basic "${BLACK_BOX_TESTS[@]}" -- --test-threads $threads
}

run_format() { step format cargo fmt --all --check; }

# --all-targets leaves out the same test programs as a plain `cargo test`. The second call checks only those.
run_lints() {
    step lints nice cargo clippy --workspace --all-targets --locked -- -D warnings
    step "lints: tests" nice cargo clippy --workspace --test '*' --locked -- -D warnings
}

run_scripts() {
    step shellcheck shellcheck --severity=warning --external-sources --check-sourced test .ci/run \
        tests/{quick,setup,firewall,select,with-timeout,dependencies,sanitize,sanitize-memory,mutants,previous,arm} \
        tests/pods/cluster tests/black_box/jobs/*.sh \
        packaging/build packaging/pgo/*
    step "shellcheck: guests" shellcheck --severity=warning --external-sources tests/guest/*
    step ruff "$CACHE/venv/bin/ruff" check --no-cache --isolated --select E4,E9,F,W6 tests benches examples
    step mypy "$CACHE/venv/bin/mypy" --strict --cache-dir /dev/null benches/*.py
    step "mypy: growth" "$CACHE/venv/bin/mypy" --strict --cache-dir /dev/null benches/growth
    step "mypy: neighbours" "$CACHE/venv/bin/mypy" --strict --cache-dir /dev/null benches/neighbours
    step "mypy: shop" "$CACHE/venv/bin/mypy" --strict --cache-dir /dev/null --python-executable "$SHOP_PYTHON" \
        examples/shop/{run.py,shop} tests/applications
    step "mypy: history" env MYPYPATH=examples/shop:tests/applications "$CACHE/venv/bin/mypy" --strict \
        --cache-dir /dev/null --python-executable "$SHOP_PYTHON" tests/history
    step charts "$CACHE/venv/bin/python" benches/charts.py --check
    step luacheck luacheck --quiet --config bench-harness/.luacheckrc bench-harness
    step "luacheck: filters" luacheck --quiet --std lua51 shards/src/script/filter
    step oxlint "$CACHE/clients/node_modules/.bin/oxlint" --deny-warnings tests/clients bench-harness/src \
        examples tests/applications
    # The script is checked beside the packages that it imports.
    cp bench-harness/src/scaling/bullmq.cjs "$CACHE/clients/"
    step "types of scripts" controlplane/console/node_modules/.bin/tsc --noEmit --strict --allowJs --checkJs \
        --skipLibCheck --target esnext --module nodenext --typeRoots "$CACHE/clients/node_modules/@types" \
        --types node "$CACHE/clients/bullmq.cjs"
    step "types of the shop" controlplane/console/node_modules/.bin/tsc --noEmit --strict --allowJs --checkJs \
        --skipLibCheck --target esnext --module nodenext --typeRoots "$CACHE/clients/node_modules/@types" \
        --types node examples/shop/public/static/shop.js tests/applications/browser.mjs
    step console npm --prefix controlplane/console run --silent check
}

run_dependencies() {
    step dependencies "$CACHE/cargo-deny/bin/cargo-deny" --log-level error --locked check bans licenses sources
}

run_unit() {
    CORELANE_SAMPLE=$CI_SAMPLE CORELANE_TESTS="$basic sampled slow" tests unit "${CARGO_TEST[@]}" "${CRATE_TESTS[@]}"
}

run_external() {
    CORELANE_TESTS=external tests external "${CARGO_TEST[@]}" "${CRATE_TESTS[@]}"
    step "a sample of the gaps" "$CARGO_TARGET_DIR/debug/corelane-bench" counts --gaps --sample --shards 1
}

# A separate build, since loom replaces the atomics.
run_models() {
    tests models env CARGO_TARGET_DIR="$CARGO_TARGET_DIR/models" \
        RUSTFLAGS="--cfg loom --cfg crossbeam_loom" \
        cargo test --config "$CORELANE_RUNNER" -p lock-free --profile checked --lib --locked \
        --no-fail-fast -- models
}

run_sanitizer() { tests sanitizer tests/sanitize; }

run_memory() { tests memory tests/sanitize-memory; }

# Runs the black-box tests with one shard.
black_box() { # NAME CLASSES [FILTER...]
    CORELANE_TESTS="$2" tests "$1" "${CARGO_TEST[@]}" "${BLACK_BOX_TESTS[@]}" -- --test-threads $AT_ONCE "${@:3}"
}

run_black-box() { CORELANE_SAMPLE=$CI_SAMPLE black_box black-box "$basic sampled slow external"; }

# Each number of shards with one driver, since no driver knows of other shards.
several_shards() { # CLASSES
    local -x CORELANE_TESTS="$1" CORELANE_SHARDS CORELANE_DRIVER
    for CORELANE_SHARDS in 2 3; do
        [ $CORELANE_SHARDS = 2 ] && CORELANE_DRIVER=uring || CORELANE_DRIVER=epoll
        tests "$CORELANE_SHARDS shards" "${CARGO_TEST[@]}" --test black_box -- --test-threads $AT_ONCE any_shards::
        tests "$CORELANE_SHARDS shards, idle" "${CARGO_TEST[@]}" --test idle_connections
    done

    # The same replies with the default placement, and while the key shards keep changing.
    local -x CORELANE_SHARDS=4 CORELANE_DRIVER=uring CORELANE_KEY_SHARDS
    for CORELANE_KEY_SHARDS in auto cycle; do
        tests "key shards $CORELANE_KEY_SHARDS" "${CARGO_TEST[@]}" --test black_box \
            -- --test-threads $AT_ONCE any_shards::conversations any_shards::scripts \
            any_shards::messages any_shards::group_readers cache::crashes
    done
}

run_shards() { CORELANE_SAMPLE=$CI_SAMPLE several_shards "basic sampled slow external"; }

run_applications() {
    tests applications env PYTHONPATH="$PWD/examples/shop" "$SHOP_PYTHON" tests/applications/main.py
}

# The simulators and the recorded replies again, with a pause at each yield point.
quota_zero() {
    local -x CORELANE_TESTS=$EVERY_TEST CORELANE_TEST_QUOTA_NS=0 CORELANE_SHARDS
    tests "quota zero: simulators" "${CARGO_TEST[@]}" --profile checked --test sim -- seeds
    for CORELANE_SHARDS in 1 3; do
        tests "quota zero: replies, $CORELANE_SHARDS shards" "${CARGO_TEST[@]}" --test black_box \
            -- --test-threads $AT_ONCE any_shards::conversations::same_replies
    done
}

run_checked() {
    use_binary checked || return
    CORELANE_TESTS=$EVERY_TEST tests "checked: crates" "${CARGO_TEST[@]}" --profile checked "${CRATE_TESTS[@]}"
    black_box "checked: black-box" "$EVERY_TEST"
    several_shards "$EVERY_TEST"
    quota_zero
    run_applications
}

run_release() {
    use_binary release || return
    black_box release "$EVERY_TEST" --skip memory_audit # only debug assertions bring its allocator
    step "the gaps between polls" "$CARGO_TARGET_DIR/release/corelane-bench" counts --gaps
}

run_simulator() {
    CORELANE_TESTS=$EVERY_TEST tests simulator "${CARGO_TEST[@]}" --profile checked --test sim --test steady_path
}

run_fuzz() { CORELANE_TESTS=$EVERY_TEST tests fuzz "${CARGO_TEST[@]}" --test corpus; }

run_previous() {
    local old
    use_binary checked || return
    tests "previous: its tests" tests/previous tests "$previous_commit"
    old="$(tests/previous binary "$previous_commit")" || { step "previous: its binary" false; return; }
    tests "previous: upgrade" env CORELANE_OLD_BINARY="$old" "${CARGO_TEST[@]}" --test black_box \
        -- --ignored --exact soak::rolling_upgrade
}

# The black-box tests themselves are native programs. Only the node runs under QEMU.
run_arm() {
    local pages launcher
    tests/arm build || { step "the Arm build" false; return; }
    use_binary checked || return
    for pages in 4096 65536; do
        launcher="$CARGO_TARGET_DIR/arm/corelane-$pages"
        tests "arm, pages of $pages: unit" tests/arm unit $pages
        CORELANE_BINARY="$launcher" CORELANE_TESTS=$EVERY_TEST CORELANE_DRIVER=epoll \
            tests "arm, pages of $pages: black-box" "${CARGO_TEST[@]}" \
            --test black_box -- --test-threads 1 conversations::same_replies_as \
            static_files::paths_map static_files::large_files
        CORELANE_OTHER_BINARY="$launcher" tests "arm, pages of $pages: with x86-64" "${CARGO_TEST[@]}" \
            --test black_box -- --test-threads 1 --ignored node::architectures
    done
}

run_soak() {
    use_binary checked || return
    local -x CORELANE_TEST_TIMEOUT=$((60 * ${CORELANE_MINUTES:-10} + 600))
    tests soak "${CARGO_TEST[@]}" --test black_box -- --ignored --test-threads 2 \
        random_changes many_faults
    tests "soak: neighbours" "${CARGO_TEST[@]}" --test black_box -- --ignored neighbours::each_system
    step "soak: queue" env PYTHONPATH="$PWD/examples/shop" "$SHOP_PYTHON" tests/applications/job_queue.py
    tests "soak: history" env PYTHONPATH="$PWD/examples/shop:$PWD/tests/applications" "$SHOP_PYTHON" \
        tests/history/main.py "$CARGO_TARGET_DIR/history-${CORELANE_SEED:-1}"
}

# The guests run some black-box tests, too.
use_black_box() {
    CORELANE_BLACK_BOX="$(cargo build --workspace --locked --test black_box --message-format json-render-diagnostics \
        | grep -oP '"executable":"\K[^"]*/black_box-[^"]*')" || { step "the build of the tests" false; return 1; }
    export CORELANE_BLACK_BOX
}

run_kernel() { use_binary checked && use_black_box && tests kernel tests/guest/kernels short; }

run_kernels() { use_binary checked && use_black_box && tests kernels tests/guest/kernels all; }

run_package() { use_binary checked && tests package tests/guest/package run; }

run_pods() {
    # A test that needs the control plane alone first waits for all others.
    local -x CORELANE_TEST_TIMEOUT="${CORELANE_TEST_TIMEOUT:-1200}"
    use_binary checked && tests pods tests/pods/cluster with "$CORELANE_BINARY" \
        "${CARGO_TEST[@]}" --test pods -- --test-threads $AT_ONCE
}
