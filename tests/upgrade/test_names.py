"""The names that the previous release has documented still work. New ones are always allowed."""

from __future__ import annotations

import json
import re
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S, free_ports
from support.process import program
from upgrade.cluster import PEERS, UpgradedCluster
from upgrade.releases import NEW, Release
from upgrade.signatures import Api
from upgrade.upgrade_steps import Name, lost, require_steps, without_step
from zmqraft.config.settings import Settings
from zmqraft.errors import ConfigurationError

#: The objects in a status whose keys are the same whenever a cluster is healthy. "*" is any peer, command or table.
#: `test_formats.py` finds the other keys in the source.
STATUS_OBJECTS = [
    "followers.*",
    "objects",
    "objects.commands.*",
    "objects.tables.*",
    "objects.versions.*",
    "replica",
    "settings",
    "snapshot",
]


def test_version_is_new(old: Release) -> None:
    """Otherwise, ``doctor`` would miss a half-upgraded cluster."""
    code = "import zmqraft; print(zmqraft.__version__)"
    assert NEW.python("-c", code) != old.python("-c", code), "raise the version in pyproject.toml and constants.py"


def test_api(old: Release) -> None:
    # The recorded file of this tree may be out of date.
    new_record = NEW.python("-m", "support.docs.public_api")
    require_steps(Api(old.read("tests/docs/public_api.txt")).broken_by(Api(new_record)), old)


def exports(release: Release) -> set[Name]:
    """Return what the public modules export, which includes the short paths such as ``zmqraft.ZmqRaft``."""
    code = (
        "from support.docs.reference import MODULES, exports\n"
        "print(*(f'{module}:{name}' for module in MODULES for name in exports(module)))"
    )
    pairs = (each.split(":") for each in release.python("-c", code).split())
    return {Name((name,), f"in {module}") for module, name in pairs}


def test_exports(old: Release) -> None:
    require_steps(lost(exports(old), exports(NEW)), old)


def command_names(release: Release) -> set[Name]:
    (group,) = re.findall(r"^\.\. click:: (\S+)", release.read("docs/reference/command.rst"), re.MULTILINE)
    lines = release.python(program("command_names"), group).splitlines()
    return {Name(tuple(json.loads(line)), "on the command line") for line in lines}


def test_commands_and_options(old: Release) -> None:
    require_steps(lost(command_names(old), command_names(NEW)), old)


def table_rows(text: str) -> Iterator[tuple[str, str]]:
    """Yield each name in the first column of the tables in a page, with the second column."""
    for first, second in re.findall(r"^\| (`.*?) \|(.*?)\|", text, re.MULTILINE):
        names = re.findall(r"`(.+?)`", first)
        for name in names:
            # As in "`webmonitor.bind.host`, `.port`".
            yield names[0].rpartition(".")[0] + name if name.startswith(".") else name, second.strip(" `")


@pytest.mark.parametrize(
    ("page", "count_min"), [("configuration.md", 10), ("settings.md", 50), ("metrics.md", 50), ("status.md", 50)]
)
def test_tables_of_names(page: str, count_min: int, old: Release) -> None:
    """This covers the variables, settings, metrics and status fields that the other tests do not bring about."""
    pages = [path.read_text(encoding="utf-8") for path in (NEW.root / "docs").glob("*.md")]
    documented = {name for text in pages for name, _ in table_rows(text)}
    names = {name for name, _ in table_rows(old.read(f"docs/{page}"))}
    assert len(names) > count_min
    require_steps({Name((name,), f"in the tables of docs/{page}") for name in names - documented}, old)


def test_settings(old: Release) -> None:
    """A configuration file may spell out each default of the previous release."""
    # That table has the keys of an item of `peers`.
    page = re.sub(r"<!-- table: address -->.*?\n## ", "", old.read("docs/settings.md"), flags=re.DOTALL)
    # A default may be followed by its meaning, as in "`5000` (5 s)".
    defaults = {name: json.loads(text.partition("`")[0]) for name, text in table_rows(page) if text != "required"}
    assert len(defaults) > 50
    broken = []
    for name, default in defaults.items():
        table = settings = {"id": "a", "peers": [["a", "tcp://127.0.0.1:8047"]], "data": {"path": "data"}}
        *parents, key = name.split(".")
        for parent in parents:
            table = table.setdefault(parent, {})
        table[key] = default
        try:
            Settings.from_mapping(settings)
        except ConfigurationError as error:
            broken.append(Name((name,), f"as a setting ({error})"))
    require_steps(broken, old)


def objects_at(value: Any, path: list[str]) -> Iterator[dict[str, Any]]:
    if not isinstance(value, dict):
        return
    if not path:
        yield value
        return
    for key, item in value.items():
        if path[0] in ("*", key):
            yield from objects_at(item, path[1:])


def status_fields(status: dict[str, Any]) -> Iterator[Name]:
    yield from (Name((key,), "in the status") for key in status)
    for path in STATUS_OBJECTS:
        for each in objects_at(status, path.split(".")):
            yield from (Name((key,), f"in the status, below {path}") for key in each)


def metrics(url: str) -> Iterator[Name]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/metrics", timeout=WAIT_TIMEOUT_S) as response:
        text = response.read().decode()
    for name, kind in re.findall(r"^# TYPE (zmqraft_\w+) (\w+)", text, re.MULTILINE):
        yield Name((name,), f"as a {kind}")
    for name, labels in re.findall(r"^(zmqraft_\w+)\{(.*)\}", text, re.MULTILINE):
        # A counter by reason has no sample until something goes wrong.
        if "reason=" not in labels:
            yield from (Name((name, label), "as a label") for label in re.findall(r'(\w+)="[^"]*"', labels))


class MonitoredCluster(UpgradedCluster):
    """A cluster of one release, whose peers serve their metrics."""

    def run(self, release: Release) -> None:
        self._release = release
        self._monitors = [f"http://127.0.0.1:{port}" for port in free_ports(len(PEERS))]
        for peer_id, url in zip(PEERS, self._monitors, strict=True):
            self.launch(peer_id, "--www", url, env=release.env)
        for process in self.running.values():
            process.wait_ready()
        self.connect("client", release)
        self.check()

    def names(self) -> set[Name]:
        names = {name for peer_id in PEERS for name in status_fields(self.status(peer_id))}
        names |= {name for url in self._monitors for name in metrics(url)}
        for command in (("status",), ("member", "list")):
            for line in self.administer(self._release, *command, "--json").splitlines():
                names |= {Name((key,), f"in the JSON of zmqraft {' '.join(command)}") for key in json.loads(line)}
        return names


@pytest.mark.parametrize("layer", ["state_machine", "objects"])
def test_status_fields_and_metrics(layer: str, old: Release, tmp_path: Path) -> None:
    with MonitoredCluster(tmp_path / "old", layer) as cluster:
        cluster.run(old)
        expected = cluster.names()
    assert {("commitIndex",), ("lagEntries",), ("zmqraft_up", "peer")} <= {name.words for name in expected}
    with MonitoredCluster(tmp_path / "new", layer) as cluster:
        cluster.run(NEW)
        found = set[Name]()
        # Some metrics are absent for a while, for example until a round trip has been measured.
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while without_step(lost(expected, found), old) and time.monotonic() < deadline:
            found |= cluster.names()
    require_steps(lost(expected, found), old)
