# shellcheck shell=bash disable=SC2034 # the other scripts use the variables
# Sourced by the other scripts. Sets paths.
set -euo pipefail
SCRIPT="$(cd "$(dirname "$0")" && pwd)/$(basename "$0")"
ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
cd "$ROOT"
# Build output of this clone, and the cache shared by all clones on this machine.
TARGET="${CARGO_TARGET_DIR:-$ROOT/target}"
case "$TARGET" in /*) ;; *) TARGET="$ROOT/$TARGET" ;; esac
CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/tombolo"
# This clone's links to what scripts/lib/tools has installed in the cache.
TOOLS="$TARGET/tools"
case ":$PATH:" in *":$TOOLS/bin:"*) ;; *) PATH="$TOOLS/bin:$HOME/.cargo/bin:$PATH" ;; esac
export PATH

has() { command -v "$1" >/dev/null 2>&1; }

# Whether tests have their full size; see scripts/test.
is_full_size() { [ -n "${TOMBOLO_FULL_SIZE:-}" ]; }

# Whether the scheduler works here. Containers that forbid `setarch` also forbid other calls of it.
has_virtual_time() { [ "$(uname -sm)" = "Linux x86_64" ] && setarch -R true 2>/dev/null; }

# Exports TOMBOLO_BIN as an absolute path, by default that of the last build. Exits if there is no such program.
require_server() {
    export TOMBOLO_BIN="${TOMBOLO_BIN:-$TARGET/debug/tombolo}"
    case "$TOMBOLO_BIN" in /*) ;; *) TOMBOLO_BIN="$ROOT/$TOMBOLO_BIN" ;; esac
    if [ ! -x "$TOMBOLO_BIN" ]; then
        echo "${SCRIPT##*/}: $TOMBOLO_BIN is missing; run scripts/build, or set TOMBOLO_BIN" >&2
        exit 1
    fi
}

# lock_ports "$@": starts the calling script again, with 99 ports from $TOMBOLO_BASE_PORT on.
lock_ports() { [ -n "${TOMBOLO_BASE_PORT:-}" ] || exec scripts/lib/with-ports "$SCRIPT" "$@"; }

# Makes cargo compile RocksDB as `cargo install --git` does: file by file, without scripts/lib/c++.
use_plain_compiler() { export CXX="${CXX:-c++}"; }
