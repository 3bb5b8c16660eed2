#!/bin/bash
# Stands in for Podman: runs the entrypoint as process 1 of new namespaces, on the host's files.
# Like Podman, it passes SIGTERM only to process 1. The volume is mounted below /mnt.
[ "$1" = run ] || exit 0
shift
while [[ $1 == --* ]]; do
    case $1 in
        --volume=*) IFS=: read -r source target _ <<<"${1#*=}" ;;
        --entrypoint=*) entrypoint=${1#*=} ;;
    esac
    shift
done
shift # the image
mapfile -t variables < <(sed 's|^CORELANE_OUTPUT=|&/mnt|')
mount='mount -t tmpfs none /mnt && if [ -d "$1" ]; then mkdir "$2"; else touch "$2"; fi && mount --bind "$1" "$2" && shift 2 && exec "$@"'
trap 'kill -TERM $(< /proc/$unshare/task/$unshare/children)' TERM
env --ignore-signal=TERM unshare --mount --pid --kill-child sh -c "$mount" - "$source" "/mnt$target" \
    setsid env --default-signal "${variables[@]}" "$entrypoint" "$@" &
unshare=$!
while wait $unshare; status=$?; [ -e /proc/$unshare ]; do :; done
exit $status
