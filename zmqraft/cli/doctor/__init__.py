"""``zmqraft doctor``: diagnose a cluster. `probe` collects the state for `zmqraft.monitor.checks`."""

from __future__ import annotations

import time
from pathlib import Path

import click

from zmqraft.cli.doctor.probe import probe_cluster
from zmqraft.cli.options import ClusterAddress, cluster_options, json_option
from zmqraft.cli.output import Output, configure_logging
from zmqraft.errors import ConfigurationError
from zmqraft.monitor.checks import Finding, run_checks
from zmqraft.protocol.keys import check_private

_STATUS_UNAVAILABLE = 3
#: Delay before the second probe, which confirms transient findings, in seconds.
_RECHECK_DELAY_S = 2.0


@click.command()
@json_option
@cluster_options
def doctor(cluster: ClusterAddress, as_json: bool) -> int:
    """Diagnose problems and suggest fixes.

    With a configuration file, also examines the data directories of stopped peers on this host.

    Exits with 0 if the cluster is healthy, 1 if there are problems, and 3 if it cannot accept writes.
    """
    # The findings are more specific than the warnings that the clients would log.
    configure_logging("critical")
    summary, findings = _diagnose(cluster)
    output = Output()
    if as_json:
        for item in findings:
            output.json({"problem": item.kind, "peers": item.peers, "message": item.message, "remedy": item.remedy})
    else:
        output.line(summary)
        for finding in findings:
            output.line(f"\n{finding.message}\n  {finding.remedy}")
    return _STATUS_UNAVAILABLE if any(finding.blocks_writes for finding in findings) else 1 if findings else 0


def _diagnose(address: ClusterAddress) -> tuple[str, list[Finding]]:
    if address.keys is not None:
        try:
            check_private(Path(address.keys))
        except ConfigurationError:
            message = f"Other users can read {address.keys}, so clients and peers refuse to use it."
            return "No peer was contacted.", [
                Finding("exposed files", (), message, f"Run: chmod go-rwx {address.keys}")
            ]
    cluster = probe_cluster(address)
    findings = run_checks(cluster)
    if any(finding.transient for finding in findings):
        time.sleep(_RECHECK_DELAY_S)
        previous, cluster = findings, probe_cluster(address)
        findings = [finding for finding in run_checks(cluster) if not finding.transient or finding in previous]
    leader = "No leader" if cluster.leader is None else f"Leader: {cluster.leader[0].id}"
    summary = f"{leader}. {len(cluster.up)} of {len(cluster.members)} members are up."
    return summary if findings else f"{summary} No problems found.", findings
