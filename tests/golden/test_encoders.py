"""This version writes the same bytes as the committed files, and those files have a sample of everything."""

from __future__ import annotations

import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import Any, get_args

import msgpack
import pytest

from golden import app, files, wire
from golden.history import GoldenCluster
from golden.record import CODEC, DATA, PACKAGE, read_samples, recipe_methods
from support.builds import PURE
from zmqraft import constants
from zmqraft.replicated import messages
from zmqraft.replicated.store import entries, formats, keys, schema
from zmqraft.replicated.store.codec import kinds, shapes
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.records import MARKERS

REMEDY = """A format has changed, so this version and the previous one would misread each other's data or messages.
Undo the change, or give it a new format number (docs/protocol.md, "Format number").
The log layer's messages have no number: add a message type instead (docs/protocol.md, "Extending a message").
Neither is needed for a new sample, a reworded message, or an item that the previous release ignores (tests/upgrade).
Then run `python -m tests.golden`, and check the result with `git diff`."""


def contents(directory: Path) -> dict[str, bytes]:
    return {
        path.relative_to(directory).as_posix(): path.read_bytes() for path in directory.rglob("*") if path.is_file()
    }


def differences(old: dict[str, bytes], new: dict[str, bytes]) -> Iterator[str]:
    """Compare files by name, and the samples within each text file."""
    for name in old | new:
        if name not in old or name not in new:
            yield f"{name} is {'new' if name in new else 'gone'}"
        elif name.endswith(".txt"):
            yield from islice(differences(lines_of(name, old[name]), lines_of(name, new[name])), 5)
        elif old[name] != new[name]:
            at = next(at for at in count() if old[name][at : at + 1] != new[name][at : at + 1])
            around = slice(max(at - 30, 0), at + 30)
            yield f"{name} differs at byte {at}:\n  was {old[name][around]!r}\n  now {new[name][around]!r}"


def lines_of(name: str, text: bytes) -> dict[str, bytes]:
    pairs = (line.partition(b": ") for line in text.splitlines())
    return {f"{name}: {key.decode()!r}": value for key, _, value in pairs}


@pytest.mark.quick("pure")
def test_encoders_write_the_golden_bytes(build: str, tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ZMQRAFT_")}
    environment["ZMQRAFT_NO_EXTENSIONS" if build == PURE else "ZMQRAFT_REQUIRE_EXTENSIONS"] = "1"
    environment["PYTHONPATH"] = os.pathsep.join([str(PACKAGE.parent), str(DATA.parents[1])])
    result = subprocess.run([sys.executable, "-m", "golden", tmp_path], env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    if found := [*differences(contents(DATA), contents(tmp_path))]:
        pytest.fail("\n".join([*found, "", REMEDY]), pytrace=False)


def same(decoded: Any, expected: Any) -> bool:
    """Compare types and bytes, too, because True equals 1 and a datetime equals one in another zone."""
    return type(decoded) is type(expected) and CODEC.encode(decoded) == CODEC.encode(expected) and decoded == expected


def test_golden_values_decode() -> None:
    samples: Any = read_samples("values.txt")
    for name, value in app.VALUES.items():
        assert same(CODEC.decode(samples[f"value {name}"]), value), name
    for name, key in app.KEYS.items():
        assert same(keys.decode_key(samples[f"key {name}"]), key), name
    for name, error in app.ERRORS.items():
        decoded = CODEC.decode_error(samples[f"exception {name}"])
        assert (type(decoded), str(decoded), vars(decoded)) == (type(error), str(error), vars(error))


def test_golden_messages_decode() -> None:
    samples: Any = read_samples("object_messages.txt")
    for name, operation in wire.REQUESTS.items():
        message_type, *frames = samples[f"request {name}"]
        assert messages.decode_request(message_type, frames) == operation
    for status in messages.Status:
        assert messages.decode_response([samples[f"response {status.name}"]]) == (status, "value", wire.POSITION)
    samples = read_samples("log_messages.txt")
    for name, protocol in wire.protocols().items():
        for kind, fields, decode in (
            ("request", protocol.request_fields, protocol.decode_request),
            ("response", protocol.response_fields, protocol.decode_response),
        ):
            if fields:
                assert [*decode(samples[f"{name} {kind}"])] == [wire.field_value(protocol, each) for each in fields]


def test_object_responses_ignore_what_a_later_version_appends() -> None:
    samples: Any = read_samples("object_messages.txt")

    def extended(name: str, prefix: bytes) -> bytes:
        return prefix + msgpack.packb([*msgpack.unpackb(samples[name].removeprefix(prefix)), {"further": 1}])

    response = messages.decode_response([extended("response OK", formats.PREFIX), b"further frame"])
    assert response == (messages.Status.OK, "value", wire.POSITION)
    assert repr(messages.decode_refusal(extended("refusal SchemaError", messages.REFUSED))) == "SchemaError('why')"


def test_schema_has_the_types_of_attributes() -> None:
    stored = schema.read_schema(GoldenCluster(app.catalog()).store.spaces, "Office")
    assert stored is not None
    assert stored.types["@Office"] == {
        "values[value]": [],
        "by_key[value]": ["str"],
        "line[value]": ["str"],
        "rung[plain]": ["list"],
        "text[plain]": [],
        "echo[plain]": [],
        "is_jammed[plain]": [],
    }


# --- completeness: add a sample to app.py, history.py or wire.py, and run `python -m tests.golden` -------------------


@pytest.fixture(scope="module")
def transactions() -> list[entries.Committed]:
    """All transactions of the history. The directory has even those that the snapshot covers."""
    fragments: tuple[bytes, ...] = ()
    found = []
    for entry in files.read_all_entries(DATA / "objects"):
        fragments, data = entries.assemble(fragments, entry.data)
        if data is not None:
            found += entries.decode(data)[1]
    return found


def test_each_kind_of_value_has_a_sample() -> None:
    classes = {type(each) for _, each in CODEC.registry.walk(app.VALUES)}
    assert {kind.cls for kind in kinds.STANDARD_KINDS} <= classes
    used = {type(CODEC.registry.by_class.get(cls)) for cls in classes}
    defined = {cls for module in (kinds, shapes) for cls in vars(module).values() if inspect.isclass(cls)}
    assert {cls for cls in defined if issubclass(cls, kinds.Kind)} - used == {kinds.Kind}


def test_each_type_of_key_has_a_sample() -> None:
    assert {type(key) for key in app.KEYS.values()} == {*keys._SUPPORTED}
    assert {keys.encode_key(key)[:1] for key in app.KEYS.values()} >= {*keys.FROM_INT}


def test_each_message_has_a_sample() -> None:
    assert {type(each) for each in wire.REQUESTS.values()} >= {*get_args(messages.Operation)} - {messages.Undecodable}
    asked = read_samples("object_responses.txt")
    assert {name for name in wire.REQUESTS if name not in asked} == set()
    sent = {protocol.message_type for protocol in wire.protocols().values()}
    assert sent >= constants.EXTENSION_TYPES - constants.OBJECT_TYPES


def test_each_space_and_internal_command_has_a_sample(transactions: list[entries.Committed]) -> None:
    sources = "".join(path.read_text(encoding="utf-8") for path in PACKAGE.glob("replicated/**/*.py"))
    names = set(re.findall(r'= "(#[a-z.-]*[a-z])"', sources))
    assert len(names) > 15
    assert names <= {name for each in transactions for name in (each.name, *(space for space, _, _ in each.writes))}


def test_each_kind_of_write_has_a_sample(transactions: list[entries.Committed]) -> None:
    writes = [write for each in transactions for write in each.writes]
    assert {data for _, key, data in writes if key is None} >= {None, True, False}
    assert {type(data) for _, key, data in writes if key is not None} == {bytes, tuple, type(None)}
    assert {data for _, _, data in writes} >= {*MARKERS}


def test_each_table_and_method_of_a_recipe_has_a_sample(transactions: list[entries.Committed]) -> None:
    called = {name.split()[1] for name in read_samples("calls.txt")} | {each.name for each in transactions}
    methods = {f"{cls.__name__}.{name}".replace("Locks", LOCKS) for cls, name, _ in recipe_methods()}
    assert methods - called == set()
    filled = {name.split()[0] for name in read_samples("records.txt")}
    definitions = app.catalog().definitions
    assert {name for each in ("JobQueue", "KeyValue", LOCKS) for name in definitions[each].initial} - filled == set()
