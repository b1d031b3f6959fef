"""Generated clients, and `requests`, against the node at $TOMBOLO_URL. scripts/lib/test-openapi generates them."""

import importlib
import inspect
import io
import json
import os
import pkgutil
import re
import subprocess
import unittest
from pathlib import Path

import requests
from tombolo_api import Client, api, models
from tombolo_api.api.kv_service import commit, delete, get, multiplex, patch, put, scan
from tombolo_api.api.namespace_service import create_namespace
from tombolo_api.types import File

URL = os.environ["TOMBOLO_URL"]
ROOT = Path(__file__).parents[3]
client = Client(URL, raise_on_unexpected_status=True)


def store(key: str, value: bytes, namespace: str = "default") -> models.PutResponse:
    reply = put.sync(namespace, key, client=client, body=File(io.BytesIO(value)))
    assert isinstance(reply, models.PutResponse), reply
    return reply


def without_revisions(reply: str) -> str:
    """A revision changes with each log entry, also with those of the server's own cleanup."""
    return re.sub(r'"revision":\{[^}]*\}', "", reply)


class Python(unittest.TestCase):
    def test_raw_values(self) -> None:
        for value in [b"text", b"\xff\x00", b'{"versions": []}', b""]:
            written = store("raw/a b", value)
            reply = get.sync_detailed("default", "raw/a b", client=client, raw=True)
            assert reply.parsed.payload.read() == value
            assert reply.headers["etag"] == f'"{written.context}"'
        assert get.sync("default", "raw/a b", client=client, raw=False).versions[0].dot == written.dot
        delete.sync("default", "raw/a b", client=client)
        assert get.sync("default", "raw/a b", client=client, raw=True).reason == "KEY_ABSENT"
        assert get.sync("default", "k", client=client, tombolo_raw_status="500").reason == "REQUEST_INVALID"

    def test_commits_scans_and_documents(self) -> None:
        writes = [{"key": "scanned", "put": {"data": "v"}}]
        assert commit.sync("default", client=client, body=models.CommitBody.from_dict({"writes": writes})).committed
        assert [it.key for it in scan.sync("default", client=client, prefix="scan").results] == ["scanned"]
        namespace = models.NamespaceInput(name="profiles", rule=models.Rule.RULE_JSON)
        create_namespace.sync(client=client, body=models.CreateNamespaceBody(namespace=namespace))
        store("ada", b'{"name": "Ada"}', "profiles")
        patch.sync("profiles", "ada", client=client, body={"age": 36})
        assert json.load(get.sync("profiles", "ada", client=client, raw=True).payload) == {"name": "Ada", "age": 36}

    def test_streams_that_end(self) -> None:
        dot = store("streamed", b"v").dot.to_dict()
        body = {"calls": [{"id": "1", "get": {"namespace": "default", "key": "streamed", "value_of": dot}}]}
        request = models.MultiplexBody.from_dict(body)
        assert request.to_dict() == body
        lines = multiplex.sync(client=client, body=request)
        assert models.MultiplexResponse.from_dict(json.loads(lines)).replies[0].get.versions[0].value.data == "v"
        events = multiplex.sync(client=client, body=request, sse=True)
        assert without_revisions(events) == without_revisions(f"data: {lines}\n"), events
        former = json.loads(json.dumps(body).replace("value_of", "valueOf"))
        reply = requests.post(f"{URL}/v1/kv:multiplex", json=former).text
        assert without_revisions(reply) == without_revisions(lines), reply

    def test_every_operation_is_generated_and_reads_are_decoded(self) -> None:
        modules = [it.name for it in pkgutil.walk_packages(api.__path__, "tombolo_api.api.") if not it.ispkg]
        assert len(modules) == sum(map(len, requests.get(f"{URL}/v1/openapi.json").json()["paths"].values()))
        known, decoded = {"client": client, "namespace": "default", "name": "default", "key": "hello"}, 0
        for module in map(importlib.import_module, modules):
            needed = {it.name for it in inspect.signature(module.sync).parameters.values() if it.default is it.empty}
            is_read = '"method": "get"' in inspect.getsource(module) and not module.__name__.endswith(".watch")
            if is_read and needed <= known.keys():
                decoded += not isinstance(module.sync(**{it: known[it] for it in needed}), models.Error)
        assert decoded >= 20, decoded


class Requests(unittest.TestCase):
    def test_booleans(self) -> None:
        store("switch", b"value")
        url = f"{URL}/v1/kv/default/switch"
        for is_on in [True, False, 1, 0]:
            reply = requests.get(url, {"raw": is_on})
            assert (reply.status_code, reply.content == b"value") == (200, is_on)
            assert ("value" not in requests.get(url, {"keysOnly": is_on}).json()["versions"][0]) == is_on
            query = {"snapshot": is_on, "prefix": "switch", "checkpointInterval": "100ms"}
            with requests.get(f"{URL}/v1/watch/default", query, stream=True, timeout=60) as watch:
                lines = watch.iter_lines()
                assert watch.ok, watch.text
                assert any(b"snapshot" in next(lines) for _ in range(300 if is_on else 3)) == is_on
        assert requests.get(f"{URL}/v1/kv/default", {"prefix": True}).json()["results"] == []
        assert requests.get(url, {"keysOnly": "maybe"}).status_code == 400


class TypeScript(unittest.TestCase):
    def test_the_manual_shows_the_example_and_its_output(self) -> None:
        example = ROOT / "examples/typescript"
        source = (example / "main.ts").read_text()
        assert f"```ts\n{source}```" in (ROOT / "docs/develop/generated-clients.md").read_text()
        output = subprocess.check_output(["node", example / "main.js", URL], text=True, timeout=120)
        assert output.splitlines() == re.findall(r"console\.log.* // (.*)", source)


if __name__ == "__main__":
    unittest.main()
