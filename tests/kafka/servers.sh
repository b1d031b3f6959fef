# shellcheck shell=bash disable=SC2154 # the script sets $tombolo
# Sourced by scripts/lib/test-kafka and scripts/lib/bench-sink. Starts servers, and stops them at the exit.
scripts/lib/tools python kcat openssl
[ "${1:-}" != setup ] || exit 0
lock_ports "$@"

work="$(mktemp -d)"
pids=()
mocks=()
stop_servers() {
    kill "${pids[@]}" 2>/dev/null || true
    # kcat does not end on SIGTERM while it waits for input.
    kill -KILL "${mocks[@]}" 2>/dev/null || true
    wait 2>/dev/null
    rm -rf "$work"
}
trap stop_servers EXIT

# await LOG COMMAND...: repeats a command until it succeeds, while the last started process runs.
await() {
    local log="$1"
    shift
    for _ in $(seq 1200); do
        if "$@"; then return; fi
        kill -0 "${pids[-1]}" 2>/dev/null || break
        sleep 0.1
    done
    cat "$log" >&2
    exit 1
}

# start_demo OPTION...: starts one region of $tombolo with the namespace `sinks`, and sets TOMBOLO_ENDPOINTS.
start_demo() {
    local port="$TOMBOLO_BASE_PORT"
    "$tombolo" demo --regions us --base-port "$port" --data-dir "$work/demo" --ready-file "$work/ready" "$@" \
        >"$work/demo.log" 2>&1 &
    pids+=("$!")
    await "$work/demo.log" test -e "$work/ready"
    export TOMBOLO_ENDPOINTS="127.0.0.1:$port"
    "$tombolo" ctl namespace create sinks >/dev/null
}

# start_kafka COUNT: starts a mock cluster with this many brokers, and sets `brokers`. The cluster lives in
# a producer that waits for input, and replaces the argument of -b.
start_kafka() {
    local log="$work/kafka-$1.log"
    mkfifo "$work/input-$1"
    kcat -P -b "" -t idle -X "test.mock.num.brokers=$1" <>"$work/input-$1" >"$log" 2>&1 &
    pids+=("$!")
    mocks+=("$!")
    await "$log" grep -qs "replaced with" "$log"
    brokers="$(sed -n 's/.*replaced with //p' "$log")"
}

# create_topic NAME: the mock cluster creates a topic with four partitions when a client asks for it.
create_topic() {
    kcat -L -b "$brokers" -t "$1" >/dev/null
}
