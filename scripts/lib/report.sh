# shellcheck shell=bash
# Sourced by scripts/test, scripts/check and .ci/run. Records their parts, and lists them in the last lines, with what
# was skipped. The script fails if a part has failed, or if FAIL_ON_SKIP is set and something was skipped.

# part NAME COMMAND...
part() {
    local begin="$SECONDS" result=passed
    echo "== $1" >&2
    "${@:2}" || result=FAILED
    printf '%s %5d s  %s\n' "$result" "$((SECONDS - begin))" "$1" >>"$TOMBOLO_REPORT"
    [ "$result" = passed ]
}
# As `part`, but the script continues after a failure, and fails at its end.
try() { part "$@" || true; }

# skip WHAT REASON
skip() { echo "SKIPPED $1: $2" >>"$TOMBOLO_REPORT"; }
note() { echo "note: $1" >>"$TOMBOLO_REPORT"; }

print_report() {
    local status=$?
    printf '== summary, after %d s\n' "$SECONDS" >&2
    grep -v -e ^note -e ^SKIPPED "$TOMBOLO_REPORT" >&2 || true
    grep ^note "$TOMBOLO_REPORT" >&2 || true
    if grep ^SKIPPED "$TOMBOLO_REPORT" >&2 && [ -n "${FAIL_ON_SKIP:-}" ]; then
        echo "FAILED: FAIL_ON_SKIP allows no skips" >&2
        status=1
    fi
    ! grep -q ^FAILED "$TOMBOLO_REPORT" || status=1
    rm -f "$TOMBOLO_REPORT"
    exit "$status"
}

# A script that another one has started adds to its report.
if [ -z "${TOMBOLO_REPORT:-}" ]; then
    TOMBOLO_REPORT="$(mktemp)"
    export TOMBOLO_REPORT
    trap print_report EXIT
    trap 'exit 130' INT TERM
fi
