"""The real control plane of Kubernetes: etcd, the API server, the controllers and the scheduler."""

import contextlib
import json
import secrets
import ssl
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from support import Object, background, run, wait_until

SERVER = "https://127.0.0.1:6443"
ZONES = ["eu-central-1a", "eu-central-1b", "eu-central-1c"]
# Those for machines are missing, because no machine reports its health.
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,cronjob,disruption,garbagecollector,namespace,serviceaccount,"
    "root-ca-cert-publisher,persistentvolume-binder,pvc-protection"
)


class Api:
    def __init__(self, folder: Path) -> None:
        self.token = secrets.token_hex()
        self.certificate = folder / "api.crt"
        self.tls = ssl.create_default_context(cafile=self.certificate)

    def call(self, method: str, path: str, body: Object | None = None) -> Any:
        """A path without a slash at its beginning is in the core API."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        request = urllib.request.Request(
            SERVER + (path if path.startswith("/") else f"/api/v1/{path}"),
            json.dumps(body).encode() if body else None,
            {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"},
            method=method,
        )
        with urllib.request.urlopen(request, context=self.tls, timeout=60) as response:
            return json.load(response)

    def items(self, path: str) -> list[Object]:
        return list(self.call("GET", path)["items"])

    def write_kubeconfig(self, file: Path, namespaces: dict[str, str]) -> None:
        """Takes the namespace of each context."""
        contexts = [
            {"name": name, "context": {"cluster": "test", "user": "test", "namespace": namespace}}
            for name, namespace in namespaces.items()
        ]
        cluster = {"server": SERVER, "certificate-authority": str(self.certificate)}
        # Commands that forget their context then miss the regions.
        contexts.append({"name": "default", "context": {"cluster": "test", "user": "test"}})
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": contexts,
            "current-context": "default",
        }
        file.touch(0o600)
        file.write_text(json.dumps(config))


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[Api]:
    key, kubeconfig = folder / "api.key", folder / "kubeconfig"
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api"
    run(*request.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", folder / "api.crt")
    api = Api(folder)
    (folder / "tokens").write_text(f"{api.token},test,test,system:masters\n")
    api.write_kubeconfig(kubeconfig, {})
    with contextlib.ExitStack() as stack:

        def start(line: str) -> Callable[[], bool]:
            return stack.enter_context(background(folder / f"{line.split()[0]}.log", *line.split(), cwd=folder))

        start("etcd --unsafe-no-fsync")
        is_running = start(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --token-auth-file=tokens "
            "--tls-cert-file=api.crt --tls-private-key-file=api.key --service-account-issuer=test "
            "--service-account-key-file=api.key --service-account-signing-key-file=api.key "
            "--advertise-address=198.18.0.1 --service-cluster-ip-range=198.19.0.0/16 "
            "--disable-admission-plugins=TaintNodesByCondition --feature-gates=PodTopologyLabelsAdmission=true"
        )
        wait_until("the API server runs", lambda: is_running() and api.call("GET", "namespaces/default"))
        client = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        start(f"kube-controller-manager {client} --controllers={CONTROLLERS} --pvclaimbinder-sync-period=1s")
        start(f"kube-scheduler {client}")
        # The first zone has more machines, so that an even spread is no accident.
        for number, zone in enumerate(ZONES * 2 + ZONES[:1] * 6):
            name = f"machine-{number}"
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
            status = {"allocatable": {"cpu": "64", "memory": "256Gi", "pods": "110"}}
            api.call("POST", "nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
        yield api
