"""The service in examples/tickets keeps every acknowledged sale through the deploys of a normal team."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import pytest
import yaml

from support.clusters.applications import ScriptCluster
from support.command import WAIT_TIMEOUT_S, free_ports
from support.docs.tickets import EXAMPLE, Buyers, price_of, request

HOSTS = "abc"

#: Each edit is a list of text replacements in the example.
Edit = list[tuple[str, str]]

SEAT_LIMIT: Edit = [
    ('PRICE = Decimal("25.00")', 'PRICE = Decimal("30.50")'),
    (
        "        self.seats[seat] = Ticket(",
        "        if len(self.seats_of(user)) >= 4:\n"
        "            raise SeatUnavailableError('at most four seats per user')\n"
        "        self.seats[seat] = Ticket(",
    ),
]
RENAMED_COMMAND: Edit = [("def pay(self", "def purchase(self"), ("office.pay", "office.purchase")]
NEW_FIELDS: Edit = [
    ("    paid: bool = False\n", "    paid: bool = False\n    gate: int = 1\n    barcode: UUID | None = None\n"),
    ("self.seats[seat] = Ticket(", "self.seats[seat] = Ticket(barcode=uuid4(), "),
]
TYPO: Edit = [("self.revenue += ticket.price", "self.revenu += ticket.price")]
MIGRATION: Edit = [
    ("import Replicated, Table, command", "import Replicated, Table, command, unknown_fields"),
    ("    price: Decimal\n", "    cents: int = 0\n"),
    ("price=PRICE", "cents=int(PRICE * 100)"),
    ("self.revenue = Decimal(0)", "self.revenue_cents = 0"),
    ("self.revenue += ticket.price", "self.revenue_cents += ticket.cents"),
    ("revenue=office.revenue", "revenue=office.revenue if office.version < 2 else Decimal(office.revenue_cents) / 100"),
    (
        "class BoxOffice(Replicated):\n",
        """class BoxOffice(Replicated):
    version = 2

    def upgrade(self, old_version: int) -> None:
        self.revenue_cents = int(self.revenue * 100)
        del self.revenue
        for ticket in self.seats.values():
            ticket.cents = int(unknown_fields(ticket)["price"] * 100)

""",
    ),
]


class Service(Buyers):
    """Three hosts, and buyers that keep using them."""

    def __init__(self, cluster: ScriptCluster) -> None:
        self.cluster = cluster
        self.ports = dict(zip(HOSTS, free_ports(len(HOSTS)), strict=True))
        super().__init__(lambda: [("127.0.0.1", port) for port in self.ports.values()])
        self.payment_statuses.add(500)  # while the typo is deployed
        self._releases = itertools.count()

    def release(self, *edits: Edit) -> str:
        """Write the example with edits to a new directory, and return its name."""
        name = f"release{next(self._releases)}"
        (self.cluster.directory / name).mkdir()
        sources = {path.name: path.read_text(encoding="utf-8") for path in EXAMPLE.glob("*.py")}
        for old, new in itertools.chain(*edits):
            assert any(old in source for source in sources.values()), old
            sources = {file: source.replace(old, new) for file, source in sources.items()}
        for file, source in sources.items():
            (self.cluster.directory / name / file).write_text(source, encoding="utf-8")
        return name

    def start(self, release: str, hosts: str = HOSTS) -> None:
        peers = ",".join(f"{host}={address}" for host, address in self.cluster.peers.items())
        for host in hosts:
            env = {"ZMQRAFT_ID": host, "ZMQRAFT_PEERS": peers, "ZMQRAFT_SECRET": "tickets", "ZMQRAFT_DATA_DIR": "data"}
            options = f"--app-dir {release} --port {self.ports[host]} --no-access-log"
            self.cluster.python(host, "-m", "uvicorn", "app:app", *options.split(), **env)
        for host in hosts:
            self.cluster.running[host].wait_logged("startup complete")

    def deploy(self, *edits: Edit) -> None:
        """Restart the hosts one by one."""
        release = self.release(*edits)
        for host in HOSTS:
            self.cluster.running[host].stop()
            self.cluster.kill(host)
            self.start(release, host)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    with ScriptCluster(tmp_path) as cluster:
        service = Service(cluster)
        service.start(service.release())
        with service.buying():
            yield service


def test_seats_come_in_pages(service: Service) -> None:
    service.check()
    _, page = request(("127.0.0.1", service.ports["a"]), "GET", "/seats?after=S0&limit=2", "", WAIT_TIMEOUT_S)
    assert len(page["seats"]) == 2
    assert min(page["seats"]) > "S0"


def test_empty_idempotency_key_is_refused(service: Service) -> None:
    status, _ = request(("127.0.0.1", service.ports["a"]), "POST", "/seats/A1/hold?user=ada", "", WAIT_TIMEOUT_S)
    assert status == 422


def test_deploys_keep_every_acknowledged_sale(service: Service) -> None:
    for _ in range(10):
        assert service.pay(service.hold("ada")[0]) == 200
    service.check()

    service.deploy(SEAT_LIMIT)
    assert service.hold("ada")[1] == 409
    assert {price_of(ticket) for ticket in service.check().values()} == {25, Decimal("30.50")}

    service.deploy()  # a rollback
    assert service.hold("ada")[1] == 200
    service.check()

    service.deploy(RENAMED_COMMAND, NEW_FIELDS)
    assert {ticket["gate"] for ticket in service.check().values()} == {1}

    service.deploy(RENAMED_COMMAND, NEW_FIELDS, TYPO)
    seat, _ = service.hold("bob")
    assert service.pay(seat) == 500
    before = service.check(expects_sales=False)
    assert not before[seat]["paid"]

    service.deploy(RENAMED_COMMAND, NEW_FIELDS, MIGRATION)
    assert service.pay(seat) == 200
    assert {ticket["cents"] for ticket in service.check().values()} == {2500, 3050}

    for host in HOSTS:
        service.cluster.kill(host)
    service.start(service.release(RENAMED_COMMAND, NEW_FIELDS, MIGRATION, SEAT_LIMIT[:1]))
    after = service.check()
    assert price_of(service.held[service.hold("eve")[0]]) == Decimal("30.5")
    assert all(after[seat]["barcode"] == ticket["barcode"] for seat, ticket in before.items())
    assert sum(ticket["user"] == "ada" for ticket in after.values()) == 11


def test_supervisors_allow_a_long_startup() -> None:
    resources = yaml.safe_load_all((EXAMPLE / "kubernetes.yaml").read_text())
    stateful_set = next(resource for resource in resources if resource["kind"] == "StatefulSet")
    probe = stateful_set["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] >= 3600
    for path in (EXAMPLE / "tickets.service", EXAMPLE.parents[1] / "docs" / "deployment.md"):
        assert {"Type=exec", "TimeoutStartSec=infinity"} & {*path.read_text(encoding="utf-8").splitlines()}, path
