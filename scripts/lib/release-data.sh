# shellcheck shell=bash
# Sourced by the scripts that record the data of a release. They set PROGRAM, ARCHIVE, NODES, and PORT, which has for
# each node the port after which its four ports follow. Changes to a new directory.

# The tests replace the addresses with this host in the configuration. Those in the data stay, and lead to no
# other test's server.
HOST=127.77.0.1
FILES=(answers.jsonl stopped-at)
# The catalog stores the absolute path of a backup. This path is the same on every machine.
BACKUP=/proc/self/cwd/backup
declare -A PID=()
WORK=$(mktemp -d)
cd "$WORK" || exit
finish() {
    local code=$?
    [ ${#PID[@]} -eq 0 ] || kill -KILL "${PID[@]}" 2>/dev/null || true
    if [ $code -eq 0 ]; then rm -rf "$WORK"; else echo "release-data: the logs are in $WORK" >&2; fi
}
trap finish EXIT

address() { echo "\"$HOST:$((PORT[$1] + $2))\""; }
addresses() {
    printf 'client = %s\nraft = %s\nlink = %s\nhttp = %s\n' \
        "$(address "$1" 1)" "$(address "$1" 2)" "$(address "$1" 3)" "$(address "$1" 4)"
}

start() {
    "$PROGRAM" server --config "$1.toml" 2>>"$1.log" &
    PID[$1]=$!
}
stop() {
    kill "-$1" "${PID[$2]}"
    wait "${PID[$2]}" 2>/dev/null || true
    unset "PID[$2]"
}

# Runs a command in a region.
run() { "$PROGRAM" "${@:2}" -e "$HOST:$((PORT[$1-1] + 1))" --timeout 600s -o json; }
us() { run us "$@" >/dev/null; }
# Repeats a command until it succeeds, at most $1 times.
retry() {
    for _ in $(seq "$1"); do
        "${@:2}" >/dev/null 2>&1 && return
        sleep 0.5
    done
    echo "release-data: gave up on: ${*:2}" >&2
    return 1
}
# Whether the output of a command satisfies a jq filter.
holds() { "${@:2}" | jq -e "$1"; }
# Whether the program has a command.
knows() { "$PROGRAM" "$@" --help >/dev/null 2>&1; }
# Run a step if the release has level 4, or level 5.
if_level_4() { if knows ctl region incomplete-commits; then "$@"; fi; }
if_level_5() { if knows ctl index; then "$@"; fi; }
# Records what a command prints, or the part that the jq filter PART selects from each document. Positions in the Raft
# log and in a watch, estimated sizes and the reach of a history may differ later.
answer() {
    local command
    command=$(printf '%s\n' "${@:2}" | jq -R . | jq -s .)
    # Absent keys and failed checks have exit codes of their own.
    { run "$@" || true; } | jq "${PART:-.}" | jq -cs --arg region "$1" --argjson command "$command" '
        if . == [] then error("no output of \($command)") else . end
        | {region: $region, command: $command, output: del(.. | objects | (.revision, .resumeToken, .size, .completeSince))}
    ' >>answers.jsonl
}
# Prints a token from which a watch of a prefix in us gets the next write.
resume_token() { run us watch "$1" --checkpoints --limit 1 2>/dev/null | jq -rs 'map(.resumeToken // empty) | last'; }

# Creates a namespace with a rule and a policy. Further arguments are lines of the policy's file.
policy() {
    printf '%s\n' "name = \"$1\"" "rule = \"$2\"" "${@:3}" >policy.toml
    us ctl namespace apply -f policy.toml --wait
}

# Writes the archive, with FILES and the stopped nodes.
archive() {
    local node
    for node in "${NODES[@]}"; do
        FILES+=("$node.toml" "$node")
        rm -f "$node"/data/db/LOG* "$node"/raft/spare-*
    done
    mkdir -p "$(dirname "$ARCHIVE")"
    tar --sort=name --owner=0 --group=0 --numeric-owner -cf - "${FILES[@]}" | gzip -9n >"$ARCHIVE"
    echo "release-data: wrote $ARCHIVE ($(du -k "$ARCHIVE" | cut -f1) kB)" >&2
}
