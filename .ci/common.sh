# The start of .ci/run and .ci/weekly. It enters a copy of the tree and a new virtual environment, so that nothing is
# left behind, and begins `system_packages` in the background.
#
# The caller lists its stages in `stages`. Its arguments select some of them, by default all.
set -euo pipefail

selected=("$@")
[ $# != 0 ] || selected=("${stages[@]}")
declare -A enabled=()
for name in "${selected[@]}"; do
  if ! printf '%s\n' "${stages[@]}" | grep -Fx -- "$name" >/dev/null; then
    echo "unknown stage: $name. The stages are: ${stages[*]}" >&2
    exit 2
  fi
  enabled[$name]=1
  case $name in
    style | types | packages | simulator | comparison | wheel | wheel_speed | abi3 | arm64 | macos) ;;
    *) enabled[system_packages]=1 ;;
  esac
done

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(mktemp -d)
declare -A background=()
unset PYTHONPATH PYTHONDONTWRITEBYTECODE ZMQRAFT_NO_EXTENSIONS ZMQRAFT_REQUIRE_EXTENSIONS ZMQRAFT_DEBUG
export PIP_DISABLE_PIP_VERSION_CHECK=1
# The checks at the lowest priority install packages too, and a busy machine can make their connections fail.
export PIP_RETRIES=10

is_compiled() { [ -n "${ZMQRAFT_REQUIRE_EXTENSIONS:-}" ]; }
has() { command -v "$1" >/dev/null; }
step() { printf '\n== %s (%d s)\n' "$*" "$SECONDS"; }
skip() { echo "SKIPPED: $*" | tee -a "$work/skipped"; }
is_enabled() { [ -n "${enabled[$1]:-}" ]; }
# stage NAME TITLE: the condition around a stage in the foreground.
stage() { is_enabled "$1" && step "$2"; }

# begin NICENESS FUNCTION: run a stage in the background, in its own process group, with its output in a file.
begin() {
  is_enabled "$2" || return 0
  set -m
  (
    renice -n "$1" -p "$BASHPID" >/dev/null || true
    "$2"
    echo "finished at $SECONDS s"
  ) >"$work/$2.log" 2>&1 </dev/null &
  set +m
  background[$2]=$!
}

# Wait for background functions. If one has failed, print its output and exit.
finish() {
  local name status
  for name; do
    is_enabled "$name" || continue
    status=0
    wait "${background[$name]}" || status=$?
    unset "background[$name]"
    step "$name"
    if [ "$status" != 0 ]; then
      cat "$work/$name.log"
      echo "FAILED: $name, with status $status"
      exit 1
    fi
    tail -n 8 "$work/$name.log"
  done
}

clean_up() {
  local name
  for name in "${!background[@]}"; do
    # An interrupted dpkg would leave the system half configured.
    [ "$name" = system_packages ] || kill -- "-${background[$name]}" 2>/dev/null || true
  done
  wait
  rm -rf "$work"
}
trap clean_up EXIT

passed() {
  if [ "${selected[*]}" = "${stages[*]}" ]; then
    step "all checks passed"
  else
    step "passed: ${selected[*]}"
  fi
  [ ! -e "$work/skipped" ] || cat "$work/skipped"
}

# The slow tests that rarely fail for a commit, which only .ci/weekly runs.
weekly_tests=(
  tests/model tests/integration/bench/test_commands.py tests/integration/faults/test_{networks,hostile_clients}.py
  tests/docs/test_replicated_sqlite.py tests/simulation/test_drifts.py)

# test_fallbacks PYTEST...: other tests check each fallback against its compiled module. These check that the fallbacks
# work together.
test_fallbacks() {
  ZMQRAFT_REQUIRE_EXTENSIONS=0 ZMQRAFT_NO_EXTENSIONS=1 "$@" -q -n 2 --dist loadfile \
    --hypothesis-profile quick tests/unit/{test_accel,storage/log/test_file_log}.py \
    tests/unit/replicated/store/test_{entries,equivalence,transactions}.py \
    tests/unit/replicated/{leader/test_executor,recipes/test_key_value_commands,test_watches}.py \
    tests/simulation/{engine/test_commit_loop,test_objects,test_transcripts}.py \
    tests/integration/{server/test_backpressure,server/test_conversations,replicated/recipes/test_key_value}.py
}

# install_in NAME ARGUMENT...: install a package in a new environment, with only its runtime dependencies.
install_in() { python -m venv --without-pip "$1" && pip --python "$1/bin/python" install --no-compile "${@:2}"; }

simulate() { python -m tests.simulator --first-seed "$ZMQRAFT_FIRST_SEED" --jobs 2 "$@"; }

# This has no timeout, because it gets little CPU time while other tests run.
fuzz() { pytest -q -p no:cacheprovider --timeout 0 tests/fuzz --seed "$ZMQRAFT_FIRST_SEED" "$@"; }

apt() { DEBIAN_FRONTEND=noninteractive apt-get -qq -o Acquire::Retries=3 -o DPkg::Lock::Timeout=120 "$@"; }

system_packages() {
  if [ "$(id -u)" != 0 ] || ! has apt-get; then
    skip "system packages, which require root and apt-get; pytest reports the tests that lack one"
    return
  fi
  apt update
  apt install -y strace e2fsprogs iproute2 nftables faketime g++ pkg-config libzmq3-dev curl chromium
  apt install -y --no-install-recommends spin
  apt install -y --no-install-recommends bubblewrap systemd docker-compose
  # Only promtool is needed, and installing its package would start a server.
  cd "$work"
  has promtool || { apt download prometheus && dpkg -x prometheus_*.deb prometheus; } || skip "promtool"
  # The same goes for nginx.
  has nginx || { apt download nginx && dpkg -x nginx_*.deb nginx; } || skip "nginx"
}

# Seeds are derived from the commit, so that they vary but failures are reproducible. With an odd first seed, two chaos
# runs cover both cluster sizes and both workloads. In a container, the tree may belong to another user.
commit=$(git -C "$root" -c safe.directory='*' rev-parse HEAD 2>/dev/null || echo none)
ZMQRAFT_FIRST_SEED=$(((100000 + $(printf '%s' "$commit" | cksum | cut -d' ' -f1) % 1000000000) | 1))
export ZMQRAFT_FIRST_SEED
echo "commit $commit: seeds from $ZMQRAFT_FIRST_SEED"

step "install"
mkdir "$work/tree" "$work/sdist"
tar -C "$root" --exclude=./.git --exclude=./.venv --exclude=./build --exclude=./dist --exclude='*.egg-info' \
  --exclude='*.so' --exclude=__pycache__ --exclude='./.*_cache' --exclude=./.hypothesis -c . \
  | tar -C "$work/tree" -x
cd "$work/tree"
if has "${CC:-cc}"; then
  export ZMQRAFT_REQUIRE_EXTENSIONS=1
else
  skip "the compiled modules, which require a C compiler"
fi
begin 0 system_packages
"${PYTHON:-python3}" -m venv "$work/venv"
PATH="$work/venv/bin:$PATH:$work/prometheus/usr/bin:$work/nginx/usr/sbin"
