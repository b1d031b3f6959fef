"""Follows the pages of the manual as their reader would.

It runs `sh` blocks, and the commands of `console` blocks, whose other lines must appear in the output. It merges `yaml`
blocks into shop.yaml, and a `toml` block is the file of contexts. It also follows the links in STEPS.
"""

import contextlib
import os
import re
import subprocess
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path

import yaml

from kubelet import Kubelet
from network import Address, Proxy, is_ready
from support import PROGRAM, ROOT, Object, run, wait_until

GUIDE_REGIONS = ["us", "eu", "ap"]
INSTALL = "helm install tombolo tombolo-*.tgz --kube-context us -f shop.yaml --set region=us"
UPGRADE = INSTALL.replace("install", "upgrade")
STEPS = {
    "apply the values": ("kubernetes", "Apply the values"),
    "update the secret": ("kubernetes-certificates", "Update the Secret"),
}
# On the reader's terminal, `ctl` and `status` print tables. The tests' machine is busier than the reader's.
SHELL = """set -eo pipefail
tombolo() {
    case "$*" in ctl*|*status) set -- "$@" -o table ;; esac
    case "$*" in *' -o raw -o table') set -- "${@:1:$#-2}" ;; esac
    case "$*" in cert*|key*|sink*|*--timeout*) ;; *) set -- "$@" --timeout 4m ;; esac
    command tombolo "$@"
}
"""


def section(page: str, heading: str) -> str:
    text = (ROOT / "docs/operate" / f"{page}.md").read_text()
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def merged(base: object, change: object) -> object:
    if isinstance(base, dict) and isinstance(change, dict):
        both = base | {key: merged(base.get(key), value) for key, value in change.items()}
        return {key: value for key, value in both.items() if value is not None}
    return change


class Reader:
    def __init__(self, home: Path, kubelet: Kubelet, namespaces: dict[str, str], stack: contextlib.ExitStack) -> None:
        """`namespaces` has that of each context of kubectl. The pages' other regions are left out."""
        self.home, self.kubelet, self.api, self.namespaces, self.stack = home, kubelet, kubelet.api, namespaces, stack
        self.regions = [it for it in GUIDE_REGIONS if it in namespaces]
        self.replacements = {" ".join(GUIDE_REGIONS): " ".join(self.regions), "|| break": "|| exit", " 30m": " 8m"}
        (home / "bin").mkdir(parents=True)
        (home / "bin/tombolo").symlink_to(PROGRAM)
        path = f"{home}/bin:{os.environ['PATH']}"
        self.environment = {"HOME": str(home), "PATH": path, "KUBECONFIG": str(home / "kubeconfig")}
        self.api.write_kubeconfig(home / "kubeconfig", namespaces)
        run(ROOT / "scripts/lib/package-chart", home)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        print(f"$ {script}")
        command = ["bash", "-c", f"exec 2>&1; {SHELL}{script}"]
        result = subprocess.run(
            command, cwd=self.home, env=self.environment, stdout=subprocess.PIPE, text=True, timeout=1200
        )
        print(result.stdout)
        return result

    def run(self, script: str) -> str:
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}"
        return result.stdout

    def refusal(self, script: str) -> str:
        result = self.attempt(script)
        assert result.returncode != 0, f"{script}\n{result.stdout}"
        return result.stdout

    def set_values(self, change: Object) -> None:
        file = self.home / "shop.yaml"
        for region in set(GUIDE_REGIONS) - set(self.regions):
            change.get("regions", {}).pop(region, None)
        file.write_text(yaml.safe_dump(merged(yaml.safe_load(file.read_text()) if file.exists() else {}, change)))

    def pods(self, context: str) -> dict[str, Object]:
        pods = self.api.items(f"namespaces/{self.namespaces[context]}/pods?labelSelector=app=tombolo")
        return {pod["metadata"]["name"]: pod for pod in pods}

    def pod_ids(self, context: str) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.pods(context).values()}

    def log(self, context: str, pod: str) -> str:
        return (self.kubelet.folder / f"{self.namespaces[context]}.{pod}.log").read_text()

    def forward(self, context: str, port: int, target: int) -> None:
        """Like a `kubectl port-forward` that is started again whenever its pod ends."""

        def targets() -> list[Address]:
            return [(pod["status"]["podIP"], target) for pod in self.pods(context).values() if is_ready(pod)][:1]

        self.stack.callback(Proxy(("127.0.0.1", port), targets).close)

    @contextlib.contextmanager
    def keeping_a_majority(self, context: str) -> Iterator[None]:
        """Checks that two pods of three are ready at all times."""
        stop, counts = threading.Event(), []

        def count() -> None:
            while not stop.wait(0.5):
                counts.append(sum(map(is_ready, self.pods(context).values())))

        thread = threading.Thread(target=count)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        assert min(counts) >= 2

    def follow(self, page: str, heading: str, *, without_links: bool = False) -> None:
        parts = re.findall(r"^( *```)(\w+)\n(.*?)^\1$|\[([^]]*)\]\(", section(page, heading), re.M | re.S)
        assert any(language for _, language, _, _ in parts), f"{page}: {heading} has no steps"
        for _, language, block, link in parts:
            if language:
                self.follow_block(language, textwrap.dedent(block))
            elif link.lower() in STEPS and not without_links:
                self.follow(*STEPS[link.lower()], without_links=True)

    def follow_block(self, language: str, block: str) -> None:
        for old, new in self.replacements.items():
            block = block.replace(old, new)
        if language == "yaml":
            self.set_values(yaml.safe_load(block))
        elif language == "toml":
            (self.home / ".config/tombolo").mkdir(parents=True)
            (self.home / ".config/tombolo/contexts.toml").write_text(block)
        elif language == "console":
            for command, shown in re.findall(r"^\$ (.*)\n((?:[^$].*\n|\n)*?)(?=\$ |\Z)", block, re.M):
                parts = [part.strip() for line in shown.splitlines() for part in line.split("...")]
                pattern = ".*".join(" +".join(map(re.escape, part.split())) for part in parts)
                assert re.search(pattern, self.run(command), re.S), f"`{command}` does not print:\n{shown}"
        elif forwardings := re.findall(r"--context (\w+) port-forward service/tombolo (\d+):(\d+) &", block):
            for context, port, target in forwardings:
                self.forward(context, int(port), int(target))
        else:
            self.run(block)

    def describe(self) -> None:
        self.follow("kubernetes", "2. Describe the cluster")

    def apply(self) -> None:
        self.follow(*STEPS["apply the values"])

    def install(self) -> None:
        self.follow("kubernetes", "3. Install")
        if "eu" in self.regions:
            self.follow("kubernetes", "4. Connect")
            return
        self.connect("us")

    def connect(self, region: str) -> None:
        """As in the guide, but for a single region, which is that of the context `us` of kubectl."""
        self.forward("us", 7111, 7101)
        contexts = section("kubernetes", "4. Connect").split("```toml\n")[1].split("```")[0]
        self.follow_block("toml", contexts.replace("us.shop", f"{region}.shop"))
        self.run("tombolo put hello world")

    def assert_healthy(self) -> None:
        """Checks that the first region has its data, and can lose a node."""
        assert self.run("tombolo get hello -o raw").strip() == "world"
        wait_until("the region is healthy", lambda: self.attempt("tombolo ctl status --fail").returncode == 0)
