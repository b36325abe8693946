"""A model of kubectl, the StatefulSet controller and the kubelet, for one StatefulSet with one container. Needs root.

Each pod has its own network, mount and PID namespaces, and no route to the outside. An image consists of this machine's
Python environment, and the variables and application files that the Dockerfile names.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from string import Template
from typing import Any

import yaml
import zmq

from support.clusters.local_cluster import wait_for
from support.network.namespaces import NamespaceNetwork
from support.process import Process, run_checked

ROOT = Path(__file__).parents[2]
_DOMAIN = "default.svc.cluster.local"
#: The number of addresses. None is used twice.
_ADDRESSES = 24
#: Seconds for which DNS still serves the previous record of a pod.
_DNS_DELAY_S = 1.0
_TICK_S = 0.05
#: The outer PID namespace ends the container with the test. bwrap itself may not signal another user's process.
_BWRAP = "setpriv --pdeathsig KILL unshare --pid --kill-child --mount-proc bwrap"


@dataclass
class Image:
    """The last stage of a Dockerfile. ``files`` becomes the working directory."""

    files: Path
    workdir: str
    env: dict[str, str]

    @classmethod
    def build(cls, dockerfile: Path, files: Path) -> Image:
        stage = dockerfile.read_text().rpartition("\nFROM ")[2]
        env = {"PATH": "/usr/bin:/bin"}
        for name, value in re.findall(r"^ENV (\w+)=(\S+)$", stage, re.MULTILINE):
            env[name] = Template(value).substitute(env)
        files.mkdir()
        for pattern in re.findall(r"^COPY (\S+) \./$", stage, re.MULTILINE):
            for path in ROOT.glob(pattern):
                shutil.copy(path, files)
        return cls(files, re.findall(r"^WORKDIR (\S+)$", stage, re.MULTILINE)[-1], env)


class Pod:
    """One instance of a pod, and the kubelet's thread that probes it. A restart of its container is an error."""

    def __init__(self, cluster: Kubernetes, name: str, machine: str) -> None:
        self.name = name
        self.machine = machine
        self.address = cluster.network.address(machine)
        self.is_ready = self.is_terminating = False
        self._cluster = cluster
        self._spec = cluster.stateful_set["template"]["spec"]
        (self._container,) = self._spec["containers"]
        self._sandbox = self._make_sandbox()
        self.process = Process(*self._sandbox, *self._container["command"])
        self._kubelet = threading.Thread(target=self._supervise, daemon=True)
        self._kubelet.start()

    def port(self, name: str) -> int:
        return next(port["containerPort"] for port in self._container["ports"] if port["name"] == name)

    def execute(self, *command: str) -> str:
        return run_checked(*self._sandbox, *command)

    def terminate(self) -> None:
        """Stop gracefully. Raises TimeoutExpired where the kubelet would send SIGKILL."""
        self.is_terminating = True
        time.sleep(delay := self._container["lifecycle"]["preStop"]["sleep"]["seconds"])
        pid = self.process.pid
        for _ in ("bwrap", "the command"):
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        os.kill(pid, signal.SIGTERM)
        self.process.wait(self._spec["terminationGracePeriodSeconds"] - delay)
        self.crash()

    def crash(self) -> None:
        """Vanish like a node without power: no connection is closed, and the address never responds again."""
        self.is_terminating = True
        self._cluster.network.run(self.machine, "ip", "link", "set", "eth0", "down")
        self.process.close()
        self._kubelet.join()

    def _make_sandbox(self) -> list[str]:
        """Return the prefix of a command that runs in the container."""
        cluster, container, security = self._cluster, self._container, self._spec["securityContext"]
        image = cluster.images[container["image"]]
        options = ["--unshare-pid", "--as-pid-1", "--unshare-uts", "--hostname", self.name]
        options += ["--proc", "/proc", "--dev", "/dev", "--clearenv", "--chdir", image.workdir]

        def mount(source: object, target: object, kind: str = "--ro-bind") -> None:
            # By itself, bwrap would create parent directories that only root can enter.
            for parent in reversed(Path(str(target)).parents[:-1]):
                options.extend(["--dir", str(parent)])
            options.extend([kind, str(source), str(target)])

        for volume in container["volumeMounts"]:
            source = cluster.volume(volume["name"], self.name)
            mount(source, volume["mountPath"], "--ro-bind" if volume.get("readOnly") else "--bind")
            for other in container["volumeMounts"]:
                if Path(other["mountPath"]).parent == Path(volume["mountPath"]):
                    (source / Path(other["mountPath"]).name).mkdir(exist_ok=True)
        # After the volumes, because the one at /tmp would hide a checkout there.
        python = {sys.prefix, sys.base_prefix, str(ROOT), str(Path(zmq.__file__).resolve().parents[1])}
        for path in sorted({"/usr", "/bin", "/lib", "/lib64", "/etc/ld.so.cache", *python}):
            mount(path, path, "--ro-bind-try")
        mount(sys.prefix, "/opt/venv")
        mount(image.files, image.workdir)
        mount(cluster.directory / "resolv.conf", "/etc/resolv.conf")
        if container["securityContext"]["readOnlyRootFilesystem"]:
            options += ["--remount-ro", "/"]
        fields = {"metadata.name": self.name, "status.podIP": self.address}
        env = {
            each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            for each in container["env"]
        }
        for name, value in (image.env | env).items():
            options += ["--setenv", name, value]
        user = f"--reuid {security['runAsUser']} --regid {security['runAsGroup']} --groups {security['fsGroup']}"
        privileges = "--no-new-privs --bounding-set=-all --inh-caps=-all"
        return [
            *cluster.network.prefix(self.machine),
            *_BWRAP.split(),
            *options,
            *f"setpriv {user} {privileges}".split(),
        ]

    def _supervise(self) -> None:
        kinds = ["startupProbe"]
        failures: dict[str, int] = {}
        due: dict[str, float] = {}
        while not self.is_terminating:
            if self.process.poll() is not None and not self.is_terminating:
                self._cluster.errors.append(f"{self.name} has exited: {self.process}")
                return
            for kind in [kind for kind in kinds if time.monotonic() >= due.get(kind, 0)]:
                probe = self._container[kind]
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self._responds(probe) else failures.get(kind, 0) + 1
                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind == "readinessProbe":
                    self.is_ready = not failures[kind] or (self.is_ready and not has_failed)
                elif has_failed:
                    self._cluster.errors.append(f"{self.name} has failed its {kind}: {self.process}")
                elif kind == "startupProbe" and not failures[kind]:
                    kinds = ["livenessProbe", "readinessProbe"]
            time.sleep(_TICK_S)

    def _responds(self, probe: dict[str, Any]) -> bool:
        port, timeout = self.port(probe["httpGet"]["port"]), probe.get("timeoutSeconds", 1)
        with contextlib.closing(HTTPConnection(self.address, port, timeout=timeout)) as connection:
            try:
                connection.request("GET", probe["httpGet"]["path"])
                return 200 <= connection.getresponse().status < 400
            except (OSError, HTTPException):
                return False


class Kubernetes:
    """A cluster that keeps its files in ``directory``. This thread, and those that it starts, can reach the pods."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.directory = directory
        self.images: dict[str, Image] = {}
        self.pods: dict[str, Pod] = {}
        #: All pods that have ever run.
        self.history: list[Pod] = []
        #: What would have made the kubelet restart a container.
        self.errors: list[str] = []
        self.stateful_set: dict[str, Any] = {}
        self._name = ""
        self._services: dict[str, Any] = {}
        #: The files of each ConfigMap and Secret.
        self._files: dict[str, dict[str, bytes]] = {}
        self._deleted_claims: set[str] = set()
        self._unused = [f"machine{number}" for number in range(_ADDRESSES)]
        self.network = NamespaceNetwork(self._unused, stack)
        stack.enter_context(self.network.joined())
        search = f"search {_DOMAIN} svc.cluster.local cluster.local\noptions ndots:5\n"
        nameserver = self.network.run(self._unused[0], "grep", "nameserver", "/etc/resolv.conf")
        (directory / "resolv.conf").write_text(nameserver + search)
        stack.callback(lambda: self.crash(*self.pods))

    def kubectl(self, line: str) -> str:
        """Run a kubectl command, given without the word kubectl, and return its output."""
        match shlex.split(line.replace("--from-file=", "").replace("--replicas=", "")):
            case ["create", "configmap", name, source] | ["create", "secret", "generic", name, source]:
                path = self.directory / source
                self._files[name] = {file.name: file.read_bytes() for file in [*path.glob("*")] or [path]}
            case ["apply", "-f", manifest]:
                self._apply([*yaml.safe_load_all((self.directory / manifest).read_text())])
            case ["scale", target, replicas] if target == f"statefulset/{self._name}":
                self.stateful_set["replicas"] = int(replicas)
                self.reconcile()
            case ["set", "image", target, assignment] if target == f"statefulset/{self._name}":
                (container,) = self.stateful_set["template"]["spec"]["containers"]
                container["image"] = assignment.removeprefix(f"{container['name']}=")
                for name in reversed(self._wanted):
                    self._delete(name)
                    self.reconcile()
                    self.wait_ready(name)
            case ["rollout", "status", target] if target == f"statefulset/{self._name}":
                self.wait_ready(*self._wanted)
            case ["delete", "pvc", claim, "--wait=false"]:
                assert (self.directory / claim).exists(), claim
                self._deleted_claims.add(claim)
            case ["delete", "pod", name]:
                self._delete(name)
                self.reconcile()
            case ["exec", name, "--", *command]:
                return self.pods[name].execute(*command)
            case _:
                raise ValueError(f"not modelled: kubectl {line}")
        return ""

    def endpoints(self, service: str) -> list[tuple[str, int]]:
        """Return the addresses to which a Service sends requests."""
        (port,) = self._services[service]["ports"]
        pods = [pod for pod in self.pods.copy().values() if pod.is_ready and not pod.is_terminating]
        return [(pod.address, pod.port(port["targetPort"])) for pod in pods]

    def wait_ready(self, *names: str) -> None:
        wait_for(lambda: self.errors or all(self.pods[name].is_ready for name in names), f"the readiness of {names}")
        assert not self.errors, "\n".join(self.errors)

    def crash(self, *names: str) -> None:
        """Lose the nodes of some pods, but not their volumes. `reconcile` replaces the pods."""
        for name in names:
            self.pods.pop(name).crash()

    def reconcile(self) -> None:
        """Start the missing pods, and stop the surplus ones."""
        with ThreadPoolExecutor() as pool:
            [*pool.map(self._delete, self.pods.keys() - self._wanted)]
        for name in self._wanted:
            if name not in self.pods:
                self.pods[name] = pod = Pod(self, name, self._unused.pop())
                self.history.append(pod)
                threading.Thread(target=self._publish, args=(pod,), daemon=True).start()
            if self.stateful_set.get("podManagementPolicy") != "Parallel":
                self.wait_ready(name)

    def volume(self, name: str, pod: str) -> Path:
        """Return the directory of a pod's volume, with the owner and the permissions that the kubelet gives it."""
        spec = self.stateful_set["template"]["spec"]
        group, path = spec["securityContext"]["fsGroup"], self.directory / f"{name}-{pod}"
        path.mkdir(exist_ok=True)
        if any(claim["metadata"]["name"] == name for claim in self.stateful_set["volumeClaimTemplates"]):
            for each in [path, *path.rglob("*")]:
                os.chown(each, -1, group)
                each.chmod(each.stat().st_mode | (0o2770 if each.is_dir() else 0o660))
            return path
        (volume,) = (volume for volume in spec["volumes"] if volume["name"] == name)
        if "emptyDir" in volume:
            path.chmod(0o777)
            return path
        source = volume.get("secret") or volume["configMap"]
        (path / "..data").mkdir(exist_ok=True)
        for file, content in self._files[source.get("secretName") or source["name"]].items():
            (target := path / "..data" / file).write_bytes(content)
            os.chown(target, 0, group)
            target.chmod(source.get("defaultMode", 0o644) | 0o440)
            (path / file).unlink(missing_ok=True)
            (path / file).symlink_to(f"..data/{file}")
        return path

    @property
    def _wanted(self) -> list[str]:
        return [f"{self._name}-{ordinal}" for ordinal in range(self.stateful_set["replicas"])]

    def _apply(self, resources: list[dict[str, Any]]) -> None:
        self._services = {each["metadata"]["name"]: each["spec"] for each in resources if each["kind"] == "Service"}
        (resource,) = (each for each in resources if each["kind"] == "StatefulSet")
        self._name, self.stateful_set = resource["metadata"]["name"], resource["spec"]
        labels = self.stateful_set["template"]["metadata"]["labels"]
        for selector in (each["spec"]["selector"] for each in resources):
            assert selector.get("matchLabels", selector).items() <= labels.items()
        assert self._services[self.stateful_set["serviceName"]]["clusterIP"] == "None"
        self.reconcile()

    def _delete(self, name: str) -> None:
        self.pods[name].terminate()
        del self.pods[name]
        self.network.resolver.records.pop(self._host_name(name), None)
        for claim in [claim for claim in self._deleted_claims if claim.endswith(name)]:
            self._deleted_claims.remove(claim)
            shutil.rmtree(self.directory / claim)

    def _host_name(self, pod: str) -> str:
        return f"{pod}.{self.stateful_set['serviceName']}.{_DOMAIN}"

    def _publish(self, pod: Pod) -> None:
        time.sleep(_DNS_DELAY_S)
        service = self._services[self.stateful_set["serviceName"]]
        while not (service.get("publishNotReadyAddresses") or pod.is_ready or pod.is_terminating):
            time.sleep(_TICK_S)
        if not pod.is_terminating:
            self.network.resolver.records[self._host_name(pod.name)] = pod.address
