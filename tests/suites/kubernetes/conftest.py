import contextlib
import itertools
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from control_plane import Api, control_plane
from kubelet import Kubelet
from reader import Reader
from support import wait_until

NUMBERS = itertools.count()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("filterwarnings", "error::pytest.PytestUnhandledThreadExceptionWarning")


@pytest.fixture(scope="session")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("control-plane")
    with control_plane(folder) as api:
        yield api
    shutil.rmtree(folder / "default.etcd")


@pytest.fixture
def new_reader(api: Api, tmp_path: Path) -> Iterator[Callable[..., Reader]]:
    """Takes the contexts of kubectl. Each gets a new namespace, whose name may be given."""

    def create(*contexts: str, **named: str) -> Reader:
        namespaces = {context: f"team-{next(NUMBERS)}" for context in contexts} | named
        for name in namespaces.values():
            labels = {"pod-security.kubernetes.io/enforce": "restricted"}
            api.call("POST", "namespaces", {"metadata": {"name": name, "labels": labels}})
            path = f"namespaces/{name}"
            stack.callback(api.call, "DELETE", f"{path}/services")
            wait_until("the namespace is complete", lambda path=path: api.items(f"{path}/configmaps"))
        kubelet = Kubelet(api, pods, list(namespaces.values()))
        stack.enter_context(kubelet.running())
        return Reader(tmp_path / "home", kubelet, namespaces, stack)

    pods = tmp_path / "pods"
    pods.mkdir()
    with contextlib.ExitStack() as stack:
        yield create
    # pytest shows this if the test has failed.
    for log in sorted(pods.glob("*.log")):
        print(f"== {log}", *log.read_text().splitlines()[-8:], sep="\n")
    for folder in filter(Path.is_dir, pods.iterdir()):
        shutil.rmtree(folder)
