"""What a release publishes besides the code, and the workflows that publish it."""

from __future__ import annotations

import email
import os
import re
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import yaml
from markdown_it import MarkdownIt

from support.docs.markdown import blocks_of

ROOT = Path(__file__).parents[2]


def relative_targets(markdown: str) -> list[str]:
    """Return the targets of the links and images that work only in the repository."""
    tokens = [token for block in MarkdownIt().parse(markdown) for token in block.children or ()]
    targets = [str(token.attrs[name]) for token in tokens for name in ("href", "src") if name in token.attrs]
    return [target for target in targets if not target.startswith("https://")]


@pytest.mark.slow
def test_description_has_no_relative_links(tmp_path: Path) -> None:
    environment = os.environ | {"ZMQRAFT_NO_EXTENSIONS": "1", "ZMQRAFT_REQUIRE_EXTENSIONS": "0"}
    command = [sys.executable, "setup.py", "--quiet", "egg_info", "--egg-base", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)
    metadata = email.message_from_string((tmp_path / "zmqraft.egg-info/PKG-INFO").read_text(encoding="utf-8"))
    description = str(metadata.get_payload())
    readme = (ROOT / "README.md").read_text(encoding="utf-8")

    assert metadata["Description-Content-Type"] == "text/markdown"
    assert "docs/tutorial.md" in relative_targets(readme)
    assert relative_targets(description) == []
    assert "Tutorial (`docs/tutorial.md`)" in description
    # The code blocks are unchanged.
    assert [block.code for block in blocks_of(description)] == [block.code for block in blocks_of(readme)]


def test_checkouts_keep_no_credentials() -> None:
    """Otherwise, every later step could read the job's token, including the packages that it installs."""
    checkouts = []
    for path in (ROOT / ".github/workflows").iterdir():
        for name, job in yaml.safe_load(path.read_text(encoding="utf-8"))["jobs"].items():
            steps = [step for step in job.get("steps", ()) if step.get("uses", "").startswith("actions/checkout@")]
            checkouts += [(path.name, name, step.get("with", {}).get("persist-credentials")) for step in steps]
    assert checkouts
    assert [(workflow, job) for workflow, job, persists in checkouts if persists is not False] == []


def test_hosted_tests_cover_each_claimed_python() -> None:
    claimed = set(re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text(encoding="utf-8")))
    jobs = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text(encoding="utf-8"))["jobs"]
    tested = {platform["python"] for platform in jobs["platforms"]["strategy"]["matrix"]["include"]}
    tested.update(re.findall(r"^python:(3\.\d+)", jobs["all"]["container"]["image"]))
    assert claimed
    assert claimed <= tested


def wheel_jobs() -> dict[str, Any]:
    return dict(yaml.safe_load((ROOT / ".github/workflows/wheels.yml").read_text(encoding="utf-8"))["jobs"])


def linux_tags() -> list[str]:
    """Return the tags of the wheels that `.ci/wheels` builds for a release."""
    return subprocess.check_output(["bash", ROOT / ".ci/wheels", "--list"], text=True).split()


def macos_tags() -> Iterator[str]:
    """Yield the tags of the wheels that the workflow's runs of cibuildwheel build."""
    options = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["cibuildwheel"]
    runs = [step for step in wheel_jobs()["macos"]["steps"] if "cibuildwheel" in step.get("run", "")]
    for run in runs:
        environment = run.get("env", {}) | options["environment"]
        selectors = environment.get("CIBW_BUILD", "").split() or options["build"]
        for selector, machine in product(selectors, options["macos"]["archs"]):
            interpreter = selector.removesuffix("-macosx_*")
            abi = "abi3" if environment.get("ZMQRAFT_LIMITED_API") else interpreter
            yield f"{interpreter.removesuffix('t')}-{abi}-macosx_11_0_{machine}"


def test_workflow_builds_each_linux_wheel() -> None:
    built = {"cp" + version.replace(".", "") for version in wheel_jobs()["linux"]["strategy"]["matrix"]["python"]}
    assert built == {tag.split("-")[1] for tag in linux_tags()} - {"abi3", "none"}


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with an empty wheel for each one of a release."""
    directory = tmp_path_factory.mktemp("release")
    for tag in [*linux_tags(), *macos_tags()]:
        with zipfile.ZipFile(directory / f"zmqraft-1-{tag}.whl", "w") as wheel:
            wheel.writestr("zmqraft-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: zmqraft\nVersion: 1\n")
            wheel.writestr("zmqraft-1.dist-info/WHEEL", f"Wheel-Version: 1.0\nTag: {tag}\n")
    return directory


@pytest.mark.parametrize(
    ("platform", "abis"),
    [
        ("manylinux_2_17", {"cp311", "cp312", "cp313", "cp314", "cp314t", "abi3"}),
        ("macosx_11_0", {"cp311", "cp312", "cp313", "cp314", "cp314t", "abi3"}),
        ("musllinux_1_2", {"cp314t", "abi3"}),
    ],
)
def test_release_covers_both_architectures(release: Path, platform: str, abis: set[str]) -> None:
    for machine in ("x86_64", "a*64"):
        assert {wheel.name.split("-")[3] for wheel in release.glob(f"*-{platform}_{machine}.whl")} == abis


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "interpreter", "abi"),
    [
        ("manylinux_2_17_x86_64", "cp311", "cp311"),
        ("manylinux_2_17_aarch64", "cp314", "cp314"),
        ("manylinux_2_17_x86_64", "cp314t", "cp314t"),
        ("manylinux_2_17_x86_64", "cp315", "abi3"),
        ("musllinux_1_2_x86_64", "cp313", "abi3"),
        ("macosx_14_0_arm64", "cp312", "cp312"),
        ("win_amd64", "cp313", "none"),
    ],
)
def test_pip_prefers_fastest_wheel(release: Path, tmp_path: Path, platform: str, interpreter: str, abi: str) -> None:
    version = interpreter.removeprefix("cp").removesuffix("t")
    pip = [sys.executable, "-m", "pip", "--isolated", "--disable-pip-version-check"]
    source = ["--no-index", "--find-links", release]
    target = ["--platform", platform, "--python-version", version, "--abi", interpreter]
    subprocess.run([*pip, "download", *source, *target, "--no-deps", "--dest", tmp_path, "zmqraft"], check=True)
    assert [wheel.name.split("-")[3] for wheel in tmp_path.iterdir()] == [abi]
