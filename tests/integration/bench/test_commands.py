"""Smoke tests of ``python -m bench``. They do not check timings."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

import zmqraft
from bench.__main__ import main
from bench.features.installation import Installation
from bench.features.rows import ROWS
from bench.harness.delay import missing_for_delay
from bench.harness.processes import BenchError, python_environment
from bench.harness.toolchain import missing_tools
from bench.scenarios import compare, goals, libraries, scale, streaming
from bench.systems.hashicorp import Hashicorp
from bench.systems.sql import Dqlite
from bench.systems.third_party import ThirdParty
from bench.systems.zmqraft import EmbeddedKeyValue
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, command_lines
from support.missing import linux_only
from support.network.namespaces import missing_for_network
from zmqraft import __version__
from zmqraft._accel import EXTENSIONS

pytestmark = linux_only("the benchmarks")

Bench = Callable[[str], tuple[int, str, str]]

TINY = "--scale 0.002 --seconds 0.1"


@pytest.fixture(scope="module")
def compiler() -> None:
    if missing := missing_tools():
        pytest.skip(missing)


def child_processes(directory: Path) -> list[str]:
    """Return the command lines that mention a directory, except that of the benchmark itself."""
    return [line for line in command_lines() if str(directory) in line and "-m bench" not in line]


@pytest.fixture
def data_dir(tmp_path: Path) -> Iterator[Path]:
    """A directory in which the benchmark must leave neither files nor processes."""
    (directory := tmp_path / "data").mkdir()
    yield directory
    assert (list(directory.iterdir()), child_processes(directory)) == ([], [])


@pytest.fixture
def bench(data_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Bench:
    """Run a command in this process, and return its exit status, stdout and stderr."""
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    return lambda line: (main([*line.split(), "--data-dir", str(data_dir)]), *capsys.readouterr())


@pytest.mark.usefixtures("compiler")
def test_sweep(bench: Bench) -> None:
    status, output, errors = bench("sweep --rounds 1 --seconds 0.1 --in-flight 4")
    assert status == 0, errors
    assert re.search(r"^\| in flight \| +baseline \| +zmqraft.*\n.*\n\| 4 [ |\d,]+\([\d.]+\) \|$", output, re.M)


@pytest.mark.skipif(not EXTENSIONS, reason="needs the compiled modules")
@pytest.mark.usefixtures("compiler")
def test_builds(bench: Bench) -> None:
    status, output, errors = bench("builds --rounds 1 --seconds 0.1")
    assert status == 0, errors
    assert len(re.findall(r"\([\d.]+ to [\d.]+\) \|$", output, re.M)) == 4


@pytest.mark.skipif(not EXTENSIONS, reason="needs the compiled modules")
def test_wheel_is_not_replaced_by_this_build(bench: Bench, tmp_path: Path) -> None:
    """The build would be compared with itself, and always pass. `.ci/weekly wheel_speed` measures a real wheel."""
    zipfile.ZipFile(tmp_path / "empty.whl", "w").close()
    status, _, errors = bench(f"wheel {tmp_path / 'empty.whl'}")
    assert status == 1
    assert "is that a wheel of zmqraft?" in errors


def test_streaming(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ThirdParty, "missing_dependency", lambda _: "not wanted")
    monkeypatch.setattr(streaming, "_PACED_LOADS", {"2 subscribers": (2, 50)})
    status, output, errors = bench("streaming --rounds 1 --seconds 0.1")
    assert status == 0, errors
    assert re.findall(r"\d(/s| ms) \|", output) == ["/s"] * 4 + [" ms"] * 2


@pytest.mark.parametrize("command", ["goals latency", "scale 3-peers"])
def test_some_rows_cannot_replace_a_table(bench: Bench, command: str) -> None:
    status, _, errors = bench(f"{command} --docs")
    assert status != 0
    assert "--docs replaces the whole table" in errors


@pytest.mark.parametrize("command", ["compare", "goals", "streaming"])
def test_missing_system_cannot_replace_a_table(bench: Bench, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(ThirdParty, "missing_dependency", lambda _: "not wanted")
    monkeypatch.setattr(f"bench.scenarios.{command}._measure", lambda *_: pytest.fail("the benchmark has started"))
    status, _, errors = bench(f"{command} --docs")
    assert status == 1
    assert "--docs needs NATS JetStream, but not wanted" in errors


def test_failed_system_cannot_replace_a_table(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compare, "SYSTEMS", {"zmqraft {}": EmbeddedKeyValue})
    monkeypatch.setattr(EmbeddedKeyValue, "running", Mock(side_effect=OSError))
    status, _, errors = bench("compare --docs")
    assert status == 1
    assert "--docs needs every round of zmqraft" in errors


def test_published_sweep_needs_zmq_raft(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.scenarios.sweep.run_rounds", lambda *_: pytest.fail("the benchmark has started"))
    status, _, errors = bench("sweep --docs")
    assert status == 2
    assert "--docs needs --zmq-raft" in errors


def test_long_log(bench: Bench) -> None:
    _, output, errors = bench("long-log --mib 2")
    assert "copy: the new member" in output, errors


def test_restore(bench: Bench) -> None:
    _, output, errors = bench("restore --events 20 --rounds 1")
    assert re.search(r"^\| no snapshot +\| +20 \|", output, re.M), errors
    assert re.search(r"^\| a recent snapshot +\| +0 \|", output, re.M), errors


def test_pipelining(bench: Bench) -> None:
    _, output, errors = bench("pipelining --rounds 1 --seconds 0.1")
    assert re.search(r"^\| 10 +\| +100 \| +[1-9][\d,]* \|", output, re.M), errors
    assert re.search(r"^\| 64 +(\| +[1-9][\d,]* ){3}\|$", output, re.M), errors
    assert "optimiz" in output


def test_snapshot_latency(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ThirdParty, "missing_dependency", lambda _: "not wanted")
    status, output, errors = bench("snapshot-latency --keys 1000 --entries 100 --rate 500 --seconds 1")
    assert status == 0, errors
    assert len(re.findall(r"^\| [^|]+(\| +[\d.]+ ms ){3}\| +\d+ \|$", output, re.M)) == 4


def test_large(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.scenarios.large.DOCS", tmp_path)
    (page := tmp_path / "performance.md").write_text("| 1,500 keys, 0.2 s | zmqraft |\n\nOld machine.\n\n")
    status, output, errors = bench("large --keys 1500 --seconds 0.2 --in-flight 5 --docs")
    assert status == 0, errors
    assert len(re.findall(r"^\| .* \| +[≤≥] .* \| +(met|missed) \|$", output, re.M)) == 7
    assert [line.count("|") for line in page.read_text().splitlines() if "|" in line] == [3] * 13


def test_aging(bench: Bench) -> None:
    pytest.importorskip("django")
    pytest.importorskip("limits")
    status, output, errors = bench("aging --items 50 --divisor 128")
    assert status == 0, errors
    capacities, memory = output.split("| peak MiB")
    assert len(re.findall(r"^\| [\w ]+\| +\d+ \| +[\d,]+ \|", capacities, re.M)) == 7
    assert len(re.findall(r"^\| [\d,]+ of [\d,]+ bytes +(\| +\d+ ){3}\|$", memory, re.M)) == 2


@pytest.mark.parametrize("variant", ["machine", "custom-log", "objects"])
def test_sustained(bench: Bench, variant: str) -> None:
    status, output, errors = bench(f"sustained {variant} --minutes 0.03 --in-flight 5")
    assert status == 0, errors
    assert re.findall(r"^\| [\d.]+, (\w+) killed ", output, re.M) == ["follower", "leader"]
    assert re.search(r"^\| each peer below 150 MiB +\| +\d+, \d+, \d+ \| +(met|missed) \|$", output, re.M)
    assert re.search(r"^\| no failed write +\| +0 \| +met \|$", output, re.M)


def test_default_command_is_compare(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name, chart = f"zmqraft {__version__}", tmp_path / "speed.svg"
    monkeypatch.setattr(compare, "SYSTEMS", {"zmqraft {}": EmbeddedKeyValue})
    status, output, errors = bench(f"--rounds 1 --seconds 0.1 --chart {chart}")
    assert status == 0, errors
    assert re.search(rf"^\| {name} .* 0 of \d+ \|$", output, re.M)
    assert f">{name}</text>" in chart.read_text()
    latency = re.findall(r"\d+\.\d\d ms", output)[0]
    assert f">{latency}</text>" in chart.read_text()


@pytest.mark.parametrize(
    "rows", ["get query threads locks watch flap dict", "django put busy keys callers", "cpu sequential mix"]
)
def test_goals(bench: Bench, monkeypatch: pytest.MonkeyPatch, rows: str) -> None:
    if "django" in rows:
        pytest.importorskip("django")
    monkeypatch.setattr(goals, "_CALLERS", 2)
    monkeypatch.setattr(ThirdParty, "missing_dependency", lambda _: "not wanted")
    status, output, errors = bench(f"goals {rows} --rounds 1 --seconds 0.1")
    assert status == 0, errors
    assert set(re.findall(r"^\| (\w+): [^|]*\| +\d", output, re.M)) == set(rows.split())


def test_hashicorp_measures_our_side(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The driver is not part of a checkout, so a constant rate stands in for it."""
    other = Mock(writes_per_s=lambda *_: 1000, version=lambda: "1.0")
    other.name = Hashicorp.name
    monkeypatch.setattr(Hashicorp, "running", lambda *_: contextlib.nullcontext(other))
    monkeypatch.setattr(libraries, "_TASK_COUNTS", (1, 12))
    status, output, errors = bench(f"hashicorp {sys.executable} --rounds 1 --seconds 0.1")
    assert status == 0, errors
    assert len(re.findall(r"^\| [^|]+\| +[\d,]+/s \| +1,000/s \|", output, re.M)) == 8


def test_dqlite(bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if missing := Dqlite().missing_dependency():
        pytest.skip(missing)
    page = Path(shutil.copy(libraries.DOCS / "performance.md", tmp_path))
    monkeypatch.setattr(libraries, "DOCS", tmp_path)
    status, output, errors = bench("dqlite --rounds 1 --seconds 0.1 --docs")
    assert status == 0, errors
    table = output.partition("\n\n")[0]
    assert len(re.findall(r"^\| `\w+`, [^|]+(\| +[\d,]+/s ){2}\|", table, re.M)) == 6
    assert f"{table}\n\nFrom a single run of zmqraft {__version__} on Linux " in page.read_text()


def measured_rows(output: str) -> list[str]:
    return re.findall(r"^\| (\S+) +\| +\d", output, re.M)


def test_features_every_row_has_a_reference() -> None:
    assert [row.name for row in ROWS.values() if row.uses_zmqraft and row.reference not in ROWS] == []


def test_features_patterns_select_rows_and_their_references(bench: Bench) -> None:
    assert bench("features --list local.*-get")[1].split() == ["ref.sqlite-get", "local.kv-get", "local.table-get"]
    assert bench("features --list local.kv-get --alone")[1].split() == ["local.kv-get"]
    assert bench("features local.* typo") == (2, "", "bench: no row matches 'typo'; see --list\n")


def test_features_rows_with_other_inputs_and_a_missing_reference(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ThirdParty, "_which", lambda _: None)
    rows = ["cli.jobs-list", "cli.log-append", "idle.watches", "kv.scan", "local.table-get"]
    inputs = "--keys tuple --values dataclass --entry-size 30"
    status, output, errors = bench(f"features {' '.join(rows)} ref.etcdctl-list --alone --rounds 1 {TINY} {inputs}")
    assert status == 0, errors
    assert measured_rows(output) == rows
    assert "skipping ref.etcdctl-list" in errors


def test_features_against_another_installation(bench: Bench, tmp_path: Path) -> None:
    venv.create(other := tmp_path / "other", symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": other}))
    package = Path(zmqraft.__file__).parent
    shutil.copytree(package, packages / "zmqraft", ignore=shutil.ignore_patterns("__pycache__"))
    if not (package / "_speedups").exists():
        shutil.copytree(package.parent / "_speedups", packages / "zmqraft/_speedups")
    (packages / "dependencies.pth").write_text("\n".join(filter(None, sys.path)))
    # Each process that imports the copy leaves its command line.
    with (packages / "zmqraft/__init__.py").open("a") as file:
        file.write(f"import sys\nwith open({str(tmp_path / 'users')!r}, 'a') as _f: print(*sys.orig_argv, file=_f)\n")
    status, output, errors = bench(f"features cli.log-read --alone --rounds 2 {TINY} --against {other}/bin/python")
    assert status == 0, errors
    assert re.search(r"^\| cli.log-read .*\| +[\d.]+ \([\d.]+ to [\d.]+\) \|", output, re.M)
    users = (tmp_path / "users").read_text()
    assert [users.count(each) for each in ("_worker_main()", "zmqraft run -c", "zmqraft log read")] == [1, 1, 2]
    assert [*packages.glob("zmqraft/__pycache__")] == []


def test_features_wrong_installation_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BenchError, match="instead of"):
        Installation.current(tmp_path)._replace(package=tmp_path).verify(tmp_path)


def test_features_failed_row_does_not_stop_the_others(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    # The workers do not know this row.
    monkeypatch.setitem(ROWS, "ref.sqlite-get", replace(ROWS["ref.sqlite-get"], name="ref.broken"))
    monkeypatch.setattr("bench.features.command._select", lambda *_: [ROWS["ref.sqlite-get"], ROWS["ref.sqlite-scan"]])
    status, output, errors = bench(f"features --rounds 1 {TINY}")
    assert (status, measured_rows(output)) == (1, ["ref.sqlite-scan"])
    assert errors.endswith("bench: these rows failed: ref.broken\n")


def test_calls(bench: Bench) -> None:
    status, output, errors = bench("calls --keys --count 50")
    assert status == 0, errors
    assert re.search(r"^\| [^|]* KeyValue\.put +\| +[1-9]\.\d\d \|$", output.partition("follower's")[0], re.M)
    assert re.findall(r"^(\w+): \S+ Python calls per put", output, re.M) == ["leader", "follower"]


def test_calls_of_a_state_machine(bench: Bench) -> None:
    status, output, errors = bench("calls query --count 50")
    assert status == 0, errors
    assert re.search(r"^\| [^|]* Dictionary\.query +\| +1\.00 \|$", output, re.M)
    assert re.findall(r"^(\w+): \S+ Python calls per query", output, re.M) == ["leader", "client"]


def test_scale(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scale, "SETUPS", {"tiny": scale.Setup("tiny", 1, observers=1, clients=2, in_flight=2)})
    status, output, errors = bench("scale --seconds 0.1")
    assert status == 0, errors
    assert re.search(r"^\| tiny +\| +[\d,]+/s \|.* MiB \| +0 \|", output, re.M)


def test_distance(data_dir: Path) -> None:
    """Runs in its own process, which never leaves the benchmark's network namespace."""
    if missing := missing_for_delay() or missing_for_network():
        pytest.skip(missing)
    options = ["--mib=1", "--rounds=1", "--seconds=0.1", f"--data-dir={data_dir}"]
    command = [sys.executable, "-m", "bench", "distance", *options]
    output = subprocess.check_output(command, cwd=data_dir, env=python_environment(), text=True)
    assert len(re.findall(r"^\| .*: zmqraft +(\| +[\d.]+ m?s ){2}\|$", output, re.M)) == 5
    # Lower bounds hold on a machine of any speed.
    latencies_ms = dict(re.findall(r"^\| (.*?) +\|.*\| +([\d.]+) ms \|$", output, re.M))
    assert float(latencies_ms["round trip: plain TCP"]) >= 70
    assert float(latencies_ms["write: zmqraft"]) >= 2 * 70
    assert float(latencies_ms["linearizable read: zmqraft"]) >= 2 * 70


def test_published_distance_needs_etcd(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ThirdParty, "missing_dependency", lambda _: "not wanted")
    status, _, errors = bench("distance --docs")
    assert status == 1
    assert "--docs needs etcd, but not wanted" in errors


def test_usage_error_is_one_line(bench: Bench) -> None:
    status, output, errors = bench("sweep --in-flight 0")
    assert (status, output) == (2, "")
    assert re.fullmatch(r"bench: Invalid value for '--in-flight'.*\n", errors)


def test_reports_missing_compiler(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "/nonexistent")
    status, _, errors = bench("sweep")
    assert status == 1
    assert errors.endswith("no C++ compiler (/nonexistent): install g++, or set CXX\n")


@pytest.mark.usefixtures("compiler")
def test_cleans_up_on_signal(data_dir: Path) -> None:
    def baseline_is_running() -> bool:
        return sum(bool(re.search("/baseline (leader|follower) ", line)) for line in child_processes(data_dir)) == 3

    command = [sys.executable, "-W", "error", "-m", "bench", "sweep", "--seconds", "60", "--data-dir", data_dir]
    with subprocess.Popen(command, cwd=data_dir, env=python_environment()) as process:
        try:
            wait_for(lambda: process.poll() is not None or baseline_is_running(), "the baseline's servers")
        finally:
            process.send_signal(signal.SIGHUP)
        assert process.wait(WAIT_TIMEOUT_S) == 128 + signal.SIGHUP
