"""Clusters of Tombolo and of Cassandra, with one node at each site. Both sync a write before they acknowledge it."""

import http.client
import json
import os
import subprocess
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from network import CLIENT, HTTP, LINK, RAFT, Link, Network, link_address, port

Record = tuple[str, bytes]


def wait(condition: Callable[[], object], limit: float, pause: float = 0.1) -> float:
    """The seconds until the condition holds; infinity if it does not within the limit."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > limit:
            return float("inf")
        time.sleep(pause)
    return time.monotonic() - start


class Database(ABC):
    def __init__(self, network: Network) -> None:
        self.network = network
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._folder = Path()

    @contextmanager
    def running(self) -> Iterator[None]:
        self.network.set(**vars(Link()))
        with tempfile.TemporaryDirectory() as folder:
            self._folder = Path(folder)
            try:
                self._begin()
                yield
            finally:
                for process in self._processes.values():
                    process.kill()
                    process.wait()

    def _spawn(self, site: int, command: Sequence[str]) -> None:
        with (self._folder / f"{site}.log").open("w") as log:
            self._processes[site] = subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder)

    def _log(self, site: int) -> str:
        return (self._folder / f"{site}.log").read_text()

    def _await(self, site: int, condition: Callable[[], object], limit: float = 300) -> None:
        process = self._processes[site]
        if wait(lambda: process.poll() is not None or condition(), limit, 0.25) > limit or process.poll() is not None:
            raise RuntimeError(f"site {site} is not ready; its log ends with:\n{self._log(site)[-3000:]}")

    def cpu_seconds(self) -> float:
        """Of all servers, from the CPU clock of each process."""
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self._processes.values())

    def put_all(self, table: str, records: Sequence[Record]) -> None:
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda record: self.put(1, table, *record), records))

    def cut(self) -> None:
        """Cuts all links, and waits until both databases would have noticed."""
        self.network.set(is_down=True)
        self.network.reset()
        time.sleep(25)

    @abstractmethod
    def _begin(self) -> None: ...

    @abstractmethod
    def create(self, table: str) -> None: ...

    @abstractmethod
    def put(self, site: int, table: str, key: str, value: bytes) -> None: ...

    @abstractmethod
    def get(self, site: int, table: str, key: str) -> bytes | None: ...

    @abstractmethod
    def count(self, site: int, table: str) -> int: ...

    def recorded_conflicts(self, table: str) -> int:
        """The number of keys with a record of a replaced value."""
        return 0


class Tombolo(Database):
    def __init__(self, network: Network, program: str, sites: int = 2, settings: Sequence[str] = ()) -> None:
        super().__init__(network)
        self._program, self._sites, self._settings = program, range(1, sites + 1), settings
        self._connections: dict[tuple[int, int], http.client.HTTPConnection] = {}

    def _begin(self) -> None:
        for site in self._sites:
            self._start(site, self._sites)
        self._await(1, lambda: self._call(1, "PUT", "kv/default/up", b"1")[0] == 200)
        for site in self._sites:
            self._await_key(site, "default")

    def _await_key(self, site: int, table: str) -> None:
        self._await(site, lambda: self.get(site, table, "up"))

    def _start(self, site: int, regions: range, *settings: str) -> None:
        kinds = {"client": CLIENT, "raft": RAFT, "link": LINK, "http": HTTP}
        ports = "".join(f'{name} = "127.0.0.1:{port(site, kind)}"\n' for name, kind in kinds.items())
        text = f'cluster_id = "wan"\nregion = "r{site}"\nnode_id = 1\ndata_dir = "{site}"\n'
        text += f"[listen]\n{ports}[[nodes]]\nid = 1\n{ports}"
        for other in regions:
            text += f'[[regions]]\nname = "r{other}"\nnumber = {other}\nlink = ["{link_address(site, other)}"]\n'
        (self._folder / f"{site}.toml").write_text(text)
        settings = ("storage.ballast_bytes=0", "replication.learn_addresses=false", *self._settings, *settings)
        self._spawn(site, [self._program, "server", "--config", f"{site}.toml", *(f"--set={it}" for it in settings)])

    def start_second_region(self) -> None:
        """It waits for `ctl region add`."""
        self._start(2, range(1, 3), "join=true")
        self._await(2, lambda: self._call(2, "GET", "links")[0] != 0)

    def _call(self, site: int, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        new = http.client.HTTPConnection("127.0.0.1", port(site, HTTP), timeout=120)
        connection = self._connections.setdefault((site, threading.get_ident()), new)
        # The server closes a connection that is idle.
        for _ in range(2):
            try:
                connection.request(method, f"/v1/{path}", body)
                response = connection.getresponse()
                return response.status, response.read()
            except (OSError, http.client.HTTPException):
                connection.close()
        return 0, b""

    def _json(self, site: int, method: str, path: str, body: bytes | None = None) -> Any:
        status, response = self._call(site, method, path, body)
        if status != 200:
            raise RuntimeError(f"{method} {path}: status {status}: {response[:400]!r}")
        return json.loads(response)

    def command(self, site: int, words: str, text: bytes = b"") -> bytes:
        flag = "--endpoints" if words.startswith("bench ") else "--endpoint"
        command = [self._program, *words.split(), flag, f"127.0.0.1:{port(site, CLIENT)}"]
        environment = os.environ | {"TOMBOLO_CONTEXTS_FILE": os.devnull}
        done = subprocess.run(command, input=text, env=environment, capture_output=True, timeout=900, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{words}: {done.stderr.decode()}")
        return done.stdout

    def create(self, table: str) -> None:
        self.command(1, f"ctl namespace create {table}")
        self.put(1, table, "up", b"1")
        for site in self._sites:
            self._await_key(site, table)

    def put(self, site: int, table: str, key: str, value: bytes, ack_regions: int = 0) -> None:
        self._json(site, "PUT", f"kv/{table}/{key}?timeout=60s&ackRegions={ack_regions}", value)

    def get(self, site: int, table: str, key: str) -> bytes | None:
        status, value = self._call(site, "GET", f"kv/{table}/{key}?raw&consistency=local&timeout=1s")
        return value if status == 200 else None

    def count(self, site: int, table: str) -> int:
        return len(self._json(site, "GET", f"kv/{table}?prefix=k&keysOnly&limit=10000&consistency=local")["results"])

    def recorded_conflicts(self, table: str) -> int:
        return len({it["key"] for it in self._json(1, "GET", f"conflicts/{table}?pageSize=1000")["conflicts"]})


class Cassandra(Database):
    """Two data centres. Every request is prepared, has LOCAL_QUORUM, and stays in its data centre."""

    # Those of the distribution's file, except for the sync before each acknowledgement.
    SETTINGS = """cluster_name: wan
endpoint_snitch: GossipingPropertyFileSnitch
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
num_tokens: 16
commitlog_sync: batch
internode_compression: dc
inter_dc_tcp_nodelay: false
listen_address: 127.0.0.1
rpc_address: 127.0.0.1
"""
    LOGGING = """<configuration><appender name="out" class="ch.qos.logback.core.ConsoleAppender">
<encoder><pattern>%level %msg%n</pattern></encoder></appender>
<root level="INFO"><appender-ref ref="out"/></root></configuration>"""
    OPENED_PACKAGES = (
        "java.io java.nio java.net java.math java.lang java.lang.ref java.lang.reflect java.lang.module java.util "
        "java.util.concurrent java.util.concurrent.atomic sun.nio.ch jdk.internal.misc jdk.internal.ref "
        "jdk.internal.loader jdk.internal.reflect jdk.internal.math jdk.internal.module jdk.internal.util "
        "jdk.internal.util.jar java.rmi/sun.rmi.registry java.rmi/sun.rmi.server java.sql/java.sql "
        "java.management.rmi/com.sun.jmx.remote.internal.rmi java.management/com.sun.jmx.remote.security "
        "jdk.management/com.sun.management.internal"
    )

    def __init__(self, network: Network, jars: Path) -> None:
        super().__init__(network)
        self._jars = jars
        self._sessions: dict[int, Any] = {}
        self._statements: dict[tuple[int, str], Any] = {}

    def _begin(self) -> None:
        from cassandra import ConsistencyLevel, cluster, policies

        self._start(1)
        self._start(2)
        for site in 1, 2:
            profile = cluster.ExecutionProfile(
                policies.DCAwareRoundRobinPolicy(f"dc{site}"),
                consistency_level=ConsistencyLevel.LOCAL_QUORUM,
                request_timeout=60,
            )
            self._sessions[site] = cluster.Cluster(
                ["127.0.0.1"],
                port(site, CLIENT),
                protocol_version=5,
                schema_metadata_enabled=False,
                execution_profiles={cluster.EXEC_PROFILE_DEFAULT: profile},
            ).connect()
        replication = "{'class': 'NetworkTopologyStrategy', 'dc1': 1, 'dc2': 1}"
        self._sessions[1].execute(f"create keyspace b with replication = {replication}")

    def _start(self, site: int) -> None:
        folder, addresses = self._folder / str(site), [link_address(2, 1), link_address(1, 2)][:site]
        (folder / "triggers").mkdir(parents=True)
        (folder / "cassandra-rackdc.properties").write_text(f"dc=dc{site}\nrack=rack1\n")
        (folder / "logback.xml").write_text(self.LOGGING)
        seeds = {
            "class_name": "org.apache.cassandra.locator.SimpleSeedProvider",
            "parameters": [{"seeds": ",".join(addresses)}],
        }
        (folder / "cassandra.yaml").write_text(
            f"{self.SETTINGS}broadcast_address: {addresses[-1].split(':')[0]}\nstorage_port: {port(site, LINK)}\n"
            f"native_transport_port: {port(site, CLIENT)}\nseed_provider: {json.dumps([seeds])}\n"
        )
        opened = [it if "/" in it else f"java.base/{it}" for it in self.OPENED_PACKAGES.split()]
        options = (
            "-Xmx1G -XX:+UseG1GC -XX:MaxGCPauseMillis=300 -XX:+PerfDisableSharedMem -Djava.net.preferIPv4Stack=true "
            "-Dio.netty.tryReflectionSetAccessible=true -Dchronicle.analytics.disable=true -Dcassandra-foreground=yes "
            f"-Djava.io.tmpdir={site} -Djna.tmpdir={site} -Dcassandra.storagedir={site}"
        )
        agent, classes = next(self._jars.glob("jamm-*.jar")), f"{folder}:{self._jars}/*"
        java = ["java", *(f"--add-opens={it}=ALL-UNNAMED" for it in opened), *options.split(), f"-javaagent:{agent}"]
        self._spawn(site, [*java, "-cp", classes, "org.apache.cassandra.service.CassandraDaemon"])
        self._await(site, lambda: "Startup complete" in self._log(site), 600)

    def _run(self, site: int, text: str, *values: object) -> Any:
        if (site, text) not in self._statements:
            self._statements[site, text] = self._sessions[site].prepare(text)
        rows = self._sessions[site].execute(self._statements[site, text], values)
        if rows.response_future.coordinator_host.endpoint.port != port(site, CLIENT):
            raise RuntimeError("the driver has gone around the link")
        return (rows.one() or [None])[0]

    def create(self, table: str) -> None:
        self._sessions[1].execute(f"create table b.{table} (k text primary key, v blob)")

    def put(self, site: int, table: str, key: str, value: bytes) -> None:
        self._run(site, f"insert into b.{table} (k, v) values (?, ?)", key, value)

    def get(self, site: int, table: str, key: str) -> bytes | None:
        value: bytes | None = self._run(site, f"select v from b.{table} where k = ?", key)
        return value

    def count(self, site: int, table: str) -> int:
        return int(self._run(site, f"select count(*) from b.{table}"))
