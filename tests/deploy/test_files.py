"""The standard validators accept the deployment files. A test fails if its validator is missing."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from support.docs.tickets import EXAMPLE
from support.process import run_checked, run_process


# The oldest version that the manifest supports, and the newest one that the validator knows.
@pytest.mark.parametrize("options", [["--kubernetes-version", "1.30"], []], ids=["oldest", "newest"])
def test_kubernetes_manifest(options: list[str]) -> None:
    output = run_checked("kubernetes-validate", "--strict", *options, EXAMPLE / "kubernetes.yaml")
    # A resource without a schema is only a warning.
    assert output.count(" passed ") == (EXAMPLE / "kubernetes.yaml").read_text().count("\nkind: ")


def test_compose_file() -> None:
    output = run_checked("docker-compose", "config", cwd=EXAMPLE, env={"KEYS_UID": "1000"})
    for name, service in yaml.safe_load(output)["services"].items():
        assert service["environment"]["ZMQRAFT_ID"] == name
        assert service["tmpfs"] == ["/tmp"]
        assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()


def test_systemd_unit(tmp_path: Path) -> None:
    # The validator checks that the executable exists. It only warns of unknown settings.
    unit = tmp_path / "tickets.service"
    unit.write_text((EXAMPLE / unit.name).read_text().replace("/opt/tickets/venv/bin/uvicorn", "/bin/true"))
    result = run_process("systemd-analyze", "verify", unit)
    assert (result.returncode, [line for line in result.stderr.splitlines() if unit.name in line]) == (0, [])
