# shellcheck shell=bash
# The host's side of tests in a virtual machine: Debian's kernels, and QEMU to boot them.
# A guest has one NVMe disk and no network device, so its clients run inside it.

# shellcheck disable=SC2034 # for the scripts that source this one
GUEST_SOURCES="$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")"
readonly GUEST_CACHE="$HOME/.cache/corelane/guest"
readonly QEMU_ROOT="$GUEST_CACHE/qemu"
# Seconds after which a guest counts as hung.
readonly GUEST_TIMEOUT="${CORELANE_GUEST_TIMEOUT:-1800}"
# Debian 12's metapackages. Each depends on the current build of its kernel.
declare -rA KERNEL_PACKAGES=([6.1]=linux-image-cloud-amd64 [6.12]=linux-image-6.12-cloud-amd64)
export PATH="$PATH:/usr/sbin:/sbin"

download() { apt-get download -qq -o APT::Sandbox::User="$(id -un)" "$@"; }

download_kernel() {
    local package
    package="$(LC_ALL=C apt-cache depends "${KERNEL_PACKAGES[$1]}" | awk '$1 == "Depends:" {print $2; exit}')"
    [[ $package == "linux-image-$1."* ]] || { echo "apt knows no package of Linux $1" >&2; return 1; }
    download "$package"
}

# fetch_kernel VERSION: unpacks a kernel into the cache. It is not installed on the host.
fetch_kernel() (
    local dir="$GUEST_CACHE/linux-$1"
    [ ! -e "$dir" ] || return 0
    rm -rf "$dir.new" && mkdir -p "$dir.new" && cd "$dir.new" || return
    download_kernel "$1" || { apt-get update -q && download_kernel "$1"; }
    dpkg-deb -x ./*.deb .
    rm ./*.deb
    mv boot/vmlinuz-* vmlinuz
    mv "$dir.new" "$dir"
)

# Unpacks QEMU into the cache. Installing it would make apt remove the tools of another QEMU release.
fetch_qemu() (
    local packages=(qemu-system-x86 qemu-system-common qemu-system-data seabios) package
    [ ! -e "$QEMU_ROOT" ] || return 0
    rm -rf "$QEMU_ROOT.new" && mkdir -p "$QEMU_ROOT.new" && cd "$QEMU_ROOT.new" || return
    download "${packages[@]}" || { apt-get update -q && download "${packages[@]}"; }
    for package in ./*.deb; do dpkg-deb -x "$package" .; done
    rm ./*.deb
    mv "$QEMU_ROOT.new" "$QEMU_ROOT"
)

# make_workspace: sets WORK to a temporary directory that is removed at the exit.
make_workspace() {
    WORK="$(mktemp -d)"
    trap 'rm -rf "$WORK"' EXIT
}

# boot VERSION DISK KERNEL-ARGUMENTS [QEMU-ARGUMENT]...: runs a guest until it reboots, and prints the
# results that it writes to its second serial port. Fails unless all its checks have passed.
#
# With -icount, the guest's clock counts instructions while the guest computes. A busy host then makes
# the guest slower without expiring its timeouts.
boot() {
    local options=(console=ttyS0 quiet panic=-1 no_timer_check nowatchdog mitigations=off cryptomgr.notests
        nvme_core.io_timeout=600 "$3")
    QEMU_MODULE_DIR="$QEMU_ROOT/usr/lib/x86_64-linux-gnu/qemu" timeout --foreground "$GUEST_TIMEOUT" \
        "$QEMU_ROOT/usr/bin/qemu-system-x86_64" -L "$QEMU_ROOT/usr/share/qemu" -L "$QEMU_ROOT/usr/share/seabios" \
        -accel tcg -icount shift=1 -cpu qemu64,+rdrand -m 2048 \
        -nodefaults -nic none -display none -no-reboot -serial "file:$WORK/console" -serial stdio \
        -drive "file=$2,format=raw,cache=unsafe,if=none,id=disk" -device nvme,serial=1,drive=disk \
        -kernel "$GUEST_CACHE/linux-$1/vmlinuz" -append "${options[*]}" "${@:4}" </dev/null \
        | sed -u 's/\r$//' | tee "$WORK/results" || true
    if ! grep -q '^test result:' "$WORK/results"; then
        printf -- '---- Linux %s ----\nthe guest has not finished; its console ends with:\n' "$1"
        tail -n 22 "$WORK/console"
        printf 'test result: FAILED. 0 passed; 1 failed\n'
    fi
    grep -q '^test result: ok' "$WORK/results"
}
