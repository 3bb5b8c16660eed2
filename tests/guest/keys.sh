# shellcheck shell=bash
# Writes keys to the guest's node, and compares the node's keys with all that were written.

# The expected strings, as lines of a key and its value, and the expected items of the list `list`.
readonly STRINGS=/tmp/strings ITEMS=/tmp/items

forget_keys() { : > $STRINGS; : > $ITEMS; }

# write_strings PREFIX: adds 200 keys.
write_strings() {
    awk -v p="$1" 'BEGIN { for (n = 0; n < 200; n++) print p ":" n, p "-" n * n }' \
        | tee -a $STRINGS | sed 's/^/SET /; s/$/\r/' | redis-cli --pipe --pipe-timeout 0
}

# Adds 2.7 MB to the list, so that it spans several read and write requests of a snapshot.
write_list() {
    head -c 2000000 /dev/urandom | base64 | awk '{ printf "%s%s", $0, NR % 100 ? "" : "\n" } END { print "." }' \
        | tee -a $ITEMS | sed 's/^/RPUSH list /; s/$/\r/' | redis-cli --pipe --pipe-timeout 0
}

verify_keys() {
    local count
    count=$(wc -l < $STRINGS)
    if [ -s $ITEMS ]; then
        count=$((count + 1))
        redis-cli lrange list 0 -1 | cmp - $ITEMS
    fi
    expect "$count" redis-cli dbsize
    # shellcheck disable=SC2046 # one argument for each key
    expect "$(cut -d' ' -f2 $STRINGS)" redis-cli mget $(cut -d' ' -f1 $STRINGS)
}

has_loaded_keys() { [[ $(redis-cli dbsize 2>&1) =~ ^[0-9]+$ ]]; }
