#!/usr/bin/env bash
# Run the tests of the compiled modules under AddressSanitizer, which checks every memory access, and leaks at the end.
# It sees only whole allocations, so UBSan checks the indexes of arrays inside structs and classes.
# The script works in a copy of the tree, and takes about 8 minutes. It needs gcc with libasan and libubsan, setuptools,
# Cython, and the requirements of the tests.
#
#   tests/asan.sh [arguments for pytest]         PYTHON chooses the interpreter
#
# The modules are built without optimization (ZMQRAFT_DEBUG). The script checks that they are instrumented, and that
# Python loads them. PYTHONMALLOC=malloc allocates each object separately. In Python's pools, objects are adjacent, so
# out-of-bounds reads would go undetected.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
python=${PYTHON:-python3}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset ZMQRAFT_NO_EXTENSIONS

libasan=$(gcc -print-file-name=libasan.so)
# If there is no such file, gcc prints only the name.
[ -e "$libasan" ] || { echo "asan.sh: no libasan.so for gcc: install it" >&2; exit 1; }

mkdir "$work/tree"
tar -C "$root" --exclude=./.git --exclude=./.venv --exclude=./build --exclude=./dist --exclude='*.so' \
  --exclude=__pycache__ --exclude='./.*_cache' -c . | tar -C "$work/tree" -x
cd "$work/tree"
sanitizers='-fsanitize=address,bounds -fno-sanitize-recover=all'
CC=gcc CFLAGS=$sanitizers LDFLAGS=$sanitizers ZMQRAFT_DEBUG=1 ZMQRAFT_REQUIRE_EXTENSIONS=1 \
  "$python" setup.py -q build_ext --inplace >"$work/build.log" 2>&1 || { cat "$work/build.log"; exit 1; }
for source in _speedups/*.pyx; do
  name=$(basename "$source" .pyx)
  # In a pipe, grep would end before nm has finished, and nm would fail.
  grep -q __asan_ <<<"$(nm -D "_speedups/$name".*.so)" || { echo "asan.sh: $name is not instrumented" >&2; exit 1; }
done
grep -q __ubsan_handle_out_of_bounds <<<"$(nm -D _speedups/commit_loop.*.so)" ||
  { echo "asan.sh: the indexes of arrays are not checked" >&2; exit 1; }

tests=(
  tests/unit/protocol/test_entry.py tests/unit/protocol/test_frames.py tests/unit/protocol/test_frames_differential.py
  tests/unit/protocol/test_log_index_differential.py tests/fuzz/test_decoders.py
  tests/unit/storage/test_request_index.py tests/unit/storage/test_checksums.py tests/unit/server/engine/test_router.py
  tests/unit/protocol/test_zmq_io_differential.py tests/unit/replicated/store/test_tree.py
  tests/unit/replicated/store/test_codec.py tests/fuzz/test_values.py tests/unit/replicated/store/test_kernel.py
  tests/unit/replicated/store/test_transactions.py tests/unit/replicated/store/test_equivalence.py
  tests/unit/replicated/store/test_view.py tests/unit/server/engine/test_queues.py
  tests/fuzz/test_commit_loop.py tests/simulation/engine/test_commit_loop.py
  # The commit loop on real sockets: as a leader and a follower, with keys, with full links, and with objects.
  tests/fuzz/test_commit_loop_sockets.py tests/integration/server/test_{commit_loop,auth,backpressure,conversations}.py
  tests/integration/replicated/recipes/test_key_value.py
  tests/integration/server/test_{direct_updates,direct_tasks,random_calls}.py
)
export PYTHONPATH=. PYTHONMALLOC=malloc ZMQRAFT_REQUIRE_EXTENSIONS=1
# pydantic, which the tests of the codec use, never frees a few tables.
echo leak:_pydantic_core >"$work/suppressions"
# Nor does pyzmq free the mutex of its thread for tracked messages, which each peer starts.
echo leak:mutex_allocate >>"$work/suppressions"
# Nor does tracemalloc, with which the fuzzers measure memory, free all of its tracebacks.
echo leak:traceback_new >>"$work/suppressions"
# FastAPI imports orjson if it can, and not all leaks of that import can be told from ours.
echo 'raise ModuleNotFoundError(name="orjson")' >orjson.py
export ASAN_OPTIONS=detect_leaks=1 LSAN_OPTIONS=suppressions=$work/suppressions
LD_PRELOAD=$libasan "$python" -c '
import pathlib, zmqraft._accel, zmqraft._speedups.frames as frames
assert pathlib.Path(frames.__file__).is_relative_to(pathlib.Path.cwd()), frames.__file__'
# Test parameters that select a pure-Python fallback leave nothing for the sanitizer to check.
compiled='not ([pure] or [pure- or -pure] or -pure-)'
# The sanitizer ends the process, so pytest must not capture its report in a file that it would show later.
# The plugin of time-machine leaks a few objects at its start.
LD_PRELOAD=$libasan "$python" -m pytest -q --capture=sys -p no:cacheprovider -p no:time_machine -k "$compiled" \
  "${tests[@]}" "$@"
