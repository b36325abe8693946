"""Environment variables select all compiled modules or none at import. Each test starts a new process."""

from __future__ import annotations

import sys
import sysconfig
from pathlib import Path

import pytest

from support.builds import COMPILED
from support.command import free_ports
from support.process import run_python

#: Prints the selected build, the module that provides the codecs, and the reason for a fallback.
REPORT = """
import sys
from zmqraft import _accel
from zmqraft.protocol import frames, schema
assert bool(_accel.PURE_REASON) is not _accel.EXTENSIONS
sources = {frames.encode_uint.__module__, frames.MessageCodec.__module__, schema.MessageCodec.__module__}
print(_accel.EXTENSIONS, *sources, _accel.PURE_REASON, sep="|")
"""
#: Hides all compiled modules, as in a build without a compiler.
WITHOUT = """
import sys
sys.modules["zmqraft._speedups.frames"] = None
"""
#: Prints the version as if the files of the compiled modules had a given suffix.
VERSION_WITH_SUFFIX = """
import importlib, sys
from zmqraft import _accel
for name in _accel._MODULES:
    sys.modules["zmqraft._speedups." + name].__file__ = name + "{suffix}"
importlib.reload(_accel)
from zmqraft.cli.output import describe_version
print(describe_version())
"""
START_PEER = """
from zmqraft import KeyValue, Peer
with Peer("{name}", {{"{name}": "127.0.0.1:{port}"}}, KeyValue(), data_dir="{name}", secret="s"):
    pass
"""
#: Breaks a compiled module with an error other than ImportError, which must not be hidden.
BROKEN = """
import importlib
def fail(name, package=None):
    raise RuntimeError("broken")
importlib.import_module = fail
"""


@pytest.mark.parametrize("build", [COMPILED])
@pytest.mark.parametrize("environment", [{}, {"ZMQRAFT_REQUIRE_EXTENSIONS": "1", "ZMQRAFT_NO_EXTENSIONS": "0"}])
def test_uses_compiled_modules_if_built(tmp_path: Path, build: str, environment: dict[str, str]) -> None:
    done = run_python(REPORT, tmp_path, **environment)
    assert done.stdout == "True|zmqraft._speedups.frames|\n", done.stderr


@pytest.mark.parametrize("build", [COMPILED])
@pytest.mark.parametrize(
    ("suffix", "expected"),
    [
        (".abi3.so", "compiled for the limited API, abi3"),
        (".cpython-3xx-darwin.so", f"compiled for Python {sysconfig.get_python_version()}{sys.abiflags}"),
    ],
    ids=["limited", "specific"],
)
def test_version_names_abi(tmp_path: Path, build: str, suffix: str, expected: str) -> None:
    done = run_python(VERSION_WITH_SUFFIX.format(suffix=suffix), tmp_path)
    assert done.stdout.endswith(f" ({expected})\n"), done.stderr


@pytest.mark.skipif(not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="needs free-threaded Python")
def test_gil_stays_disabled(tmp_path: Path) -> None:
    """Python enables it when it imports a compiled module that does not declare support for free threading."""
    done = run_python("import sys; from zmqraft import Peer; print(sys._is_gil_enabled())", tmp_path)
    assert done.stdout == "False\n", done.stderr


def test_no_extensions_selects_fallback(tmp_path: Path) -> None:
    done = run_python(REPORT, tmp_path, ZMQRAFT_NO_EXTENSIONS="1")
    assert done.stdout == "False|zmqraft.protocol._frames|ZMQRAFT_NO_EXTENSIONS is set\n", done.stderr


def test_falls_back_if_not_built(tmp_path: Path) -> None:
    done = run_python(WITHOUT + REPORT, tmp_path)
    assert done.stdout.startswith("False|zmqraft.protocol._frames|a compiled module could not be loaded: "), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("is_explicit", [False, True])
def test_warns_once_about_implicit_fallback(tmp_path: Path, is_explicit: bool) -> None:
    peers = "".join(START_PEER.format(name=f"p{port}", port=port) for port in free_ports(2))
    environment = {"ZMQRAFT_NO_EXTENSIONS": "1"} if is_explicit else {}
    done = run_python(WITHOUT + peers, tmp_path, **environment)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("zmqraft is running in pure Python, which is much slower") == (0 if is_explicit else 1)
    assert ("pip install --force-reinstall --no-deps ./" in done.stderr) != is_explicit


@pytest.mark.slow
@pytest.mark.parametrize("is_explicit", [False, True])
def test_commands_show_pure_python(tmp_path: Path, is_explicit: bool) -> None:
    code = """
import zmqraft.cli, zmqraft.testing
with zmqraft.testing.LocalCluster(None, 1) as cluster:
    for command in ("status", "doctor"):
        zmqraft.cli.main([command, "-c", str(cluster.config), "--timeout", "60"])
"""
    done = run_python(WITHOUT + code, tmp_path, **({"ZMQRAFT_NO_EXTENSIONS": "1"} if is_explicit else {}))
    assert "a runs in pure Python" in done.stderr
    assert ("could not load its compiled modules on a" in done.stdout) != is_explicit


def test_require_extensions_fails_if_not_built(tmp_path: Path) -> None:
    done = run_python(WITHOUT + REPORT, tmp_path, ZMQRAFT_REQUIRE_EXTENSIONS="1")
    assert done.returncode == 1
    assert "ImportError: a compiled module could not be loaded: " in done.stderr
    assert "install a wheel for this platform, or a C compiler, or unset ZMQRAFT_REQUIRE_EXTENSIONS" in done.stderr


def test_rejects_conflicting_variables(tmp_path: Path) -> None:
    done = run_python(REPORT, tmp_path, ZMQRAFT_REQUIRE_EXTENSIONS="1", ZMQRAFT_NO_EXTENSIONS="1")
    assert done.returncode == 1
    assert "ImportError: ZMQRAFT_NO_EXTENSIONS and ZMQRAFT_REQUIRE_EXTENSIONS are both set" in done.stderr


def test_only_import_error_triggers_fallback(tmp_path: Path) -> None:
    done = run_python(BROKEN + REPORT, tmp_path)
    assert done.returncode == 1
    assert "RuntimeError: broken" in done.stderr
