#!/bin/sh
# Checks types, runs the unit tests and the tests in Chromium, and verifies that the committed assets match a
# fresh build and are in the wheel. Later sections run even if an earlier one fails.
# `web/ci.sh firefox` repeats the everyday jobs in Firefox instead.
cd "$(dirname "$0")" || exit 2
python=$(cd .. && pwd)/.venv/bin/python
failed=""

section() {
    name=$1
    shift
    echo
    echo "== web $name"
    if "$@"; then :; else failed="$failed $name"; fi
}

# needs PACKAGE SETTING PROGRAM...: installs a browser unless the setting names it or one of its programs is on the PATH.
needs() {
    package=$1 setting=$2
    shift 2
    for program in "$(printenv "$setting")" "$@"; do
        command -v "$program" >/dev/null && return
    done
    if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        apt-get update -qq && apt-get install -qq -y --no-install-recommends "$package" >/dev/null
    else
        echo "$package is missing: install it (on Debian: apt-get install $package), or set $setting" >&2
        return 1
    fi
}

tools() {
    for tool in node npm openssl; do
        command -v "$tool" >/dev/null || { echo "$tool is missing: install Node.js 26 or newer, and OpenSSL 3" >&2; return 1; }
    done
    needs chromium CHROMIUM chromium chromium-browser google-chrome || return 1
    # This fails on an older Node.js, because .npmrc enforces "engines" in package.json.
    npm ci --no-fund --no-audit --loglevel=error
}

# "resolved" URLs in the lock file would tie every user to one registry.
lock() {
    ! grep -n '"resolved"' package-lock.json
}

built() {
    fresh=$(mktemp -d)
    npx vite build --outDir "$fresh" --logLevel warn && diff -r "$fresh" ../shardkv/http/static
    same=$?
    npx vite build --config picture.config.ts --outDir "$fresh" --logLevel warn && diff -r "$fresh" ../simulator/page/static
    same=$((same + $?))
    rm -rf "$fresh"
    [ $same = 0 ] || echo 'shardkv/http/static or simulator/page/static is out of date; run `make web` and commit the result' >&2
    return $same
}

size() {
    bytes=$(find ../shardkv/http/static -type f -exec gzip -c {} + | wc -c)
    echo "$bytes bytes gzipped (limit: 400000)"
    [ "$bytes" -le 400000 ]
}

# The wheel must include the built assets, because users may not have Node.js.
wheel() {
    into=$(mktemp -d)
    "$python" -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$into" .. &&
        "$python" - "$into" <<'PYTHON'
import sys
from pathlib import Path
from zipfile import ZipFile

(wheel,) = Path(sys.argv[1]).glob("*.whl")
root = Path("..").resolve()
statics = root / "shardkv/http/static", root / "simulator/page/static"
wanted = {p.relative_to(root).as_posix() for static in statics for p in static.rglob("*.*")}
missing = wanted - set(ZipFile(wheel).namelist())
sys.exit(f"missing from the wheel: {sorted(missing)}" if missing or not wanted else None)
PYTHON
    status=$?
    rm -rf "$into"
    return $status
}

section tools tools
[ -z "$failed" ] || exit 1
if [ "${1:-}" = firefox ]; then
    needs firefox-esr FIREFOX firefox-esr firefox || exit 1
    exec env E2E_BROWSER=firefox npx vitest run --config e2e/vitest.config.ts \
        actions delete editor login permissions places records tabs usage
fi
section lock lock
section types npm run --silent check
section unit npx vitest run
section built built
section size size
section wheel wheel
section chromium env E2E_BROWSER=chromium npx vitest run --config e2e/vitest.config.ts
section partition npm run --silent e2e:partition

[ -z "$failed" ] || { echo "web failed:$failed"; exit 1; }
