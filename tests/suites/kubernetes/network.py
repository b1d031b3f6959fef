"""Stands in for the DNS, the Services and the load balancers of Kubernetes, and for ExternalDNS.

Each namespace is like a separate Kubernetes cluster: its pods resolve only its own names and those of load balancers.
"""

import contextlib
import functools
import random
import socket
import threading
from collections.abc import Callable
from pathlib import Path

from control_plane import Api
from support import Object

Address = tuple[str, int]
HOSTS_BYTES = 16_384


def is_ready(pod: Object) -> bool:
    conditions = pod["status"].get("conditions", [])
    is_passing = any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)
    return is_passing and "deletionTimestamp" not in pod["metadata"]


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65_536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Proxy:
    """Passes each connection on to one of the targets."""

    def __init__(self, address: Address, targets: Callable[[], list[Address]]) -> None:
        self.listener, self.targets = socket.create_server(address), targets
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with contextlib.suppress(OSError), self.listener:
            while True:
                threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, caller: socket.socket) -> None:
        with caller, contextlib.suppress(OSError):
            if targets := self.targets():
                with socket.create_connection(random.choice(targets)) as callee:
                    replies = threading.Thread(target=copy, args=[callee, caller], daemon=True)
                    replies.start()
                    copy(caller, callee)
                    replies.join()

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)


class Network:
    def __init__(self, api: Api, folder: Path) -> None:
        self.api, self.folder = api, folder
        self.proxies: dict[Address, Proxy] = {}
        self.targets: dict[Address, list[Address]] = {}

    def hosts_file(self, namespace: str) -> Path:
        file = self.folder / f"{namespace}.hosts"
        file.touch()
        return file

    def targets_of(self, address: Address) -> list[Address]:
        return self.targets.get(address, [])

    def update(self, pods: list[Object]) -> None:
        targets, public = {}, []
        names: dict[str, list[str]] = {}
        for service in self.api.items("services"):
            meta, spec = service["metadata"], service["spec"]
            if "selector" not in spec:
                continue
            name, namespace, ip = meta["name"], meta["namespace"], spec["clusterIP"]
            selected = [
                pod
                for pod in pods
                if pod["metadata"]["namespace"] == namespace
                and spec["selector"].items() <= pod["metadata"].get("labels", {}).items()
                and "podIP" in pod["status"]
                and (is_ready(pod) or spec.get("publishNotReadyAddresses"))
            ]
            own, host = names.setdefault(namespace, []), f"{name}.{namespace}.svc"
            if ip == "None":
                for pod in selected:
                    own.append(f"{pod['status']['podIP']} {host}")
                    if pod["spec"].get("subdomain") == name:
                        own.append(f"{pod['status']['podIP']} {pod['spec']['hostname']}.{host}")
                continue
            own.append(f"{ip} {host}")
            for port in spec["ports"]:
                targets[ip, port["port"]] = [(pod["status"]["podIP"], port["targetPort"]) for pod in selected]
            if spec["type"] == "LoadBalancer":
                public.append(f"{ip} {meta.get('annotations', {}).get('external-dns.alpha.kubernetes.io/hostname')}")
                if not service["status"]["loadBalancer"]:
                    status = {"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}}
                    self.api.call("PATCH", f"namespaces/{namespace}/services/{name}/status", status)
        self.targets = targets
        for address in targets.keys() - self.proxies.keys():
            self.proxies[address] = Proxy(address, functools.partial(self.targets_of, address))
        for address in self.proxies.keys() - targets.keys():
            self.proxies.pop(address).close()
        for namespace, own in names.items():
            # Containers have mounted this very file, and must never find it empty.
            with self.hosts_file(namespace).open("r+b", buffering=0) as file:
                file.write("\n".join(own + public).encode().ljust(HOSTS_BYTES, b"\n"))
