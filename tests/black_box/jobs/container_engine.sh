#!/bin/sh
# Stands in for Podman: records its arguments beside its own path, and prints the container's variables.
printf '%s\n' "$*" >>"$0.calls"
[ "$1" = run ] || exit 0
while IFS= read -r line; do
    case $line in
        *=*) printf '%s\n' "$line" ;;
        *) printf '%s=%s\n' "$line" "$(printenv "$line")" ;;
    esac
done </dev/stdin
case $* in
    *endless) exec sleep 600 ;;
esac
