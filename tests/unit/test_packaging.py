"""What a release publishes besides the code, and the workflows that publish it."""

from __future__ import annotations

import email
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from markdown_it import MarkdownIt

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
    assert "docs/speed.svg" in relative_targets(readme)
    assert relative_targets(description) == []
    assert "Tutorial (`docs/tutorial.md`)" in description
    # The code blocks are unchanged.
    assert description.split("```")[1::2] == readme.split("```")[1::2]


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
