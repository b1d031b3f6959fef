"""Stands in for the kubelets and for a provider of volumes. Containers are processes of the program under test.

A container sees only its volumes and the system's libraries. Its arguments, variables and files are those of its pod.
But all containers share one network, so each listens on its own address, and all run as the same user.
"""

import base64
import contextlib
import http.client
import itertools
import os
import re
import shlex
import shutil
import ssl
import subprocess
import threading
import time
import urllib.error
from collections.abc import Iterator
from pathlib import Path

from control_plane import Api
from network import Network
from support import PROGRAM, ROOT, Object

IMAGE_PORTS = re.findall(r"(TOMBOLO__LISTEN__\w+)=0\.0\.0\.0:(\d+)", (ROOT / "packaging/Containerfile").read_text())
# The server would otherwise take a share of the whole machine.
LIMITS = {"TOMBOLO__MEMORY_BYTES": "768MiB", "TOMBOLO__STORAGE__BALLAST_BYTES": "0"}
SYSTEM_FILES = ["/usr", "/lib", "/lib64", "/proc", "/dev", "/etc/ssl/certs/ca-certificates.crt"]
RESTART_SECONDS = 2
# Like a kubelet, probes verify no certificate.
PROBE_TLS = ssl.create_default_context()
PROBE_TLS.check_hostname, PROBE_TLS.verify_mode = False, ssl.CERT_NONE

# The data of ConfigMaps and Secrets, by kind, namespace and name.
Sources = dict[tuple[str, str, str], dict[str, bytes]]


class Pod:
    def __init__(self, pod: Object, ip: str, folder: Path, hosts: Path) -> None:
        self.meta, self.spec, self.ip, self.folder, self.hosts = pod["metadata"], pod["spec"], ip, folder, hosts
        (self.container,) = self.spec["containers"]
        self.log = folder.with_name(f"{self.meta['namespace']}.{self.meta['name']}.log")
        self.process: subprocess.Popen[bytes] | None = None
        self.next_start, self.ready_until, self.phase = 0.0, 0.0, "Pending"
        self.kill_time: float | None = None
        self.reported: Object = {}

    def data(self, sources: Sources, kind: str, reference: Object) -> dict[str, bytes]:
        """Raises KeyError if something is missing that is not optional."""
        key = (kind, self.meta["namespace"], reference.get("name") or reference["secretName"])
        if reference.get("optional") and key not in sources:
            return {}
        if "items" in reference:
            return {item["path"]: sources[key][item["key"]] for item in reference["items"]}
        return sources[key]

    def update_volumes(self, sources: Sources, claims: dict[tuple[str, str], Path]) -> dict[str, Path]:
        folders = {}
        for volume in self.spec.get("volumes", []):
            if claim := volume.get("persistentVolumeClaim"):
                folders[volume["name"]] = claims[self.meta["namespace"], claim["claimName"]]
                continue
            folder = folders[volume["name"]] = self.folder / volume["name"]
            folder.mkdir(parents=True, exist_ok=True)
            options = volume.get("projected") or volume["secret"]
            files: dict[str, bytes] = {}
            for source in options.get("sources", [{"secret": options}]):
                ((kind, reference),) = source.items()
                files |= self.data(sources, kind, reference)
            present = {file.name: file.read_bytes() for file in folder.iterdir()}
            for name in present.keys() - files.keys():
                (folder / name).unlink()
            for name, content in files.items() - present.items():
                new = self.folder / "new"
                new.write_bytes(content)
                new.chmod(options["defaultMode"])
                new.replace(folder / name)
        return folders

    def start(self, sources: Sources, volumes: dict[str, Path]) -> None:
        variables = {name: f"{self.ip}:{port}" for name, port in IMAGE_PORTS} | LIMITS

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda it: variables.get(it[1], it[0]), text)

        for source in self.container.get("envFrom", []):
            ((kind, reference),) = source.items()
            data = self.data(sources, kind.removesuffix("Ref"), reference)
            variables |= {name: value.decode() for name, value in data.items()}
        fields = {f"metadata.labels['{name}']": value for name, value in self.meta["labels"].items()}
        fields["metadata.name"] = self.meta["name"]
        for variable in self.container.get("env", []):
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            variables[variable["name"]] = fields.get(field, "") if field else expand(variable["value"])

        root = self.folder / "root"
        mounts = [(Path(it), it, False) for it in SYSTEM_FILES if os.path.exists(it)]
        mounts += [(Path(PROGRAM), "/tombolo", False), (self.hosts, "/etc/hosts", False)]
        mounts += [
            (volumes[it["name"]], it["mountPath"], it.get("readOnly", False))
            for it in self.container.get("volumeMounts", [])
        ]
        root.mkdir(parents=True, exist_ok=True)
        script = [["mount", "-t", "tmpfs", "root", str(root)]]
        for source, path, is_read_only in mounts:
            target = f"{root}{path}"
            script.append(["mkdir", "-p", target] if source.is_dir() else ["install", "-D", "/dev/null", target])
            script.append(["mount", "--rbind", *["-r"] * is_read_only, str(source), target])
        script.append(["mount", "-o", "remount,bind,ro", str(root)])
        environment = ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
        arguments = map(expand, self.container["args"])
        script.append(["exec", *environment, str(shutil.which("chroot")), str(root), "/tombolo", *arguments])
        with self.log.open("a") as log:
            command = ["unshare", "--mount", "sh", "-ec", "\n".join(map(shlex.join, script))]
            self.process, self.phase = subprocess.Popen(command, stdout=log, stderr=log), "Running"

    def passes(self, probe: str) -> bool:
        request = self.container[probe]["httpGet"]
        (port,) = (it["containerPort"] for it in self.container["ports"] if it["name"] == request["port"])
        connection = http.client.HTTPConnection(self.ip, port, timeout=5)
        if request["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(self.ip, port, timeout=5, context=PROBE_TLS)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def update(self, sources: Sources, claims: dict[tuple[str, str], Path]) -> bool:
        """Starts the container if that is due. Returns whether it is ready."""
        if self.process and (code := self.process.poll()) is not None:
            self.process, self.next_start = None, time.monotonic() + RESTART_SECONDS
            if self.spec["restartPolicy"] == "Never" or (self.spec["restartPolicy"] == "OnFailure" and code == 0):
                self.phase, self.next_start = "Failed" if code else "Succeeded", float("inf")
        with contextlib.suppress(KeyError):
            volumes = self.update_volumes(sources, claims)
            # Other pods can resolve the name of this pod after its first report.
            if not self.process and self.reported and self.next_start <= time.monotonic():
                self.start(sources, volumes)
        if not self.process or "readinessProbe" not in self.container:
            self.ready_until = 0.0
            return self.process is not None
        probes = ["readinessProbe"] if self.ready_until else ["startupProbe", "livenessProbe", "readinessProbe"]
        if is_passing := all(map(self.passes, probes)):
            probe = self.container["readinessProbe"]
            self.ready_until = time.monotonic() + probe["periodSeconds"] * probe["failureThreshold"]
        return is_passing or time.monotonic() < self.ready_until

    def stop(self) -> bool:
        """Returns whether the container has ended."""
        if self.process and self.kill_time is None:
            self.kill_time = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
            self.process.terminate()
        assert self.kill_time is None or time.monotonic() < self.kill_time, f"{self.log.stem} does not stop in time"
        return not self.process or self.process.poll() is not None


class Kubelet:
    """Runs the pods of some namespaces."""

    def __init__(self, api: Api, folder: Path, namespaces: list[str]) -> None:
        self.api, self.folder, self.namespaces = api, folder, namespaces
        self.network = Network(api, folder)
        self.pods: dict[str, Pod] = {}
        self.addresses = (f"198.18.{1 + number // 250}.{1 + number % 250}" for number in itertools.count())

    def own(self, resource: str) -> list[Object]:
        return [it for it in self.api.items(resource) if it["metadata"]["namespace"] in self.namespaces]

    def provide_volumes(self) -> dict[tuple[str, str], Path]:
        folders = {}
        for claim in self.own("persistentvolumeclaims"):
            meta, spec = claim["metadata"], claim["spec"]
            folder = folders[meta["namespace"], meta["name"]] = self.folder / meta["uid"]
            if not folder.exists():
                volume = {
                    "capacity": spec["resources"]["requests"],
                    "accessModes": spec["accessModes"],
                    "claimRef": {key: meta[key] for key in ("namespace", "name", "uid")},
                    "hostPath": {"path": str(folder)},
                }
                self.api.call("POST", "persistentvolumes", {"metadata": {"name": meta["uid"]}, "spec": volume})
                folder.mkdir()
        return folders

    def update(self) -> None:
        pods, claims = self.own("pods"), self.provide_volumes()
        sources: Sources = {}
        for kind, decode in ("configMap", str.encode), ("secret", base64.b64decode):
            for item in self.api.items(f"{kind.lower()}s?labelSelector=owner!=helm"):
                data = {name: decode(value) for name, value in item.get("data", {}).items()}
                sources[kind, item["metadata"]["namespace"], item["metadata"]["name"]] = data
        self.network.update(pods)
        for item in pods:
            meta = item["metadata"]
            uid, path = meta["uid"], f"namespaces/{meta['namespace']}/pods/{meta['name']}"
            if "nodeName" not in item["spec"]:
                continue
            if uid not in self.pods:
                hosts = self.network.hosts_file(meta["namespace"])
                self.pods[uid] = Pod(item, next(self.addresses), self.folder / uid, hosts)
            pod = self.pods[uid]
            if "deletionTimestamp" in meta:
                if pod.stop():
                    self.api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
                continue
            state = {"ready": pod.update(sources, claims), "phase": pod.phase}
            if state != pod.reported:
                now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
                condition = {"type": "Ready", "status": str(state["ready"]), "lastTransitionTime": now}
                status = {"phase": pod.phase, "podIP": pod.ip, "podIPs": [{"ip": pod.ip}], "conditions": [condition]}
                self.api.call("PATCH", f"{path}/status", {"metadata": {"uid": uid}, "status": status})
                pod.reported = state

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()

        def repeat() -> None:
            while not stop.wait(0.5):
                try:
                    self.update()
                except urllib.error.HTTPError as error:
                    # The object was deleted or replaced meanwhile.
                    if error.code not in (404, 409):
                        raise

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            for pod in self.pods.values():
                if pod.process:
                    pod.process.kill()
                    pod.process.wait()
            for proxy in self.network.proxies.values():
                proxy.close()
