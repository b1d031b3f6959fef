"""The checks of scripts/lib/test-flink."""

import collections
import json
import re
import sysconfig
import tempfile
from pathlib import Path

from py4j.java_gateway import JavaGateway
from py4j.protocol import Py4JJavaError

from record import Event, record

PAGE = Path(__file__).parents[3] / "docs/develop/flink.md"
SETTINGS = {
    "parallelism.default": "1",
    "jobmanager.bind-host": "127.0.0.1",
    "taskmanager.bind-host": "127.0.0.1",
    "rest.bind-address": "127.0.0.1",
    "rest.address": "127.0.0.1",
    "pekko.ask.timeout": "2 min",
}


def query(java: JavaGateway, sql: str, events: list[Event], file: Path) -> list[tuple[int, ...]]:
    """Runs statements with a file in the place of Kafka's topics, and returns the final rows of the last one."""
    file.write_text("".join(json.dumps(it) + "\n" for it in events if ".notices" in sql or it["type"] == "change"))
    sql = re.sub(r"'kafka',.*?'format'", f"'filesystem', 'path' = '{file}', 'format'", sql, flags=re.DOTALL)
    api = java.jvm.org.apache.flink.table.api
    tables = api.TableEnvironment.create(api.EnvironmentSettings.inStreamingMode())
    # SET is a statement of Flink's SQL client.
    for name, value in [*SETTINGS.items(), *re.findall(r"SET '(.*)' = '(.*)'", sql)]:
        tables.getConfig().getConfiguration().setString(name, value)
    results = [tables.executeSql(it) for it in sql.split(";\n") if it and not it.startswith("SET")]
    rows: collections.Counter[tuple[int, ...]] = collections.Counter()
    changes = results[-1].collect()
    while changes.hasNext():
        row = changes.next()
        fields = tuple(row.getField(index) for index in range(row.getArity()))
        rows[fields] += 1 if row.getKind().shortString().startswith("+") else -1
    return list(rows.elements())


def in_former_shard(event: Event) -> Event:
    """The event under an id that no later snapshot names, as after a restore from before a split."""
    shard = event["source"]["shard"]
    return event if shard is None else {**event, "source": {**event["source"], "shard": shard + 2}}


def check(java: JavaGateway, work: Path) -> None:
    table, view = re.findall(r"^```sql\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    defaults = re.sub(r"SET .*\n|,\s+PRIMARY KEY.*", "", table)
    # Flink moves filters towards the source, where they must not hide a deletion that has only its key.
    filtered = table.replace("FROM items", "FROM items WHERE `value`.n > 5")
    counter = table.replace("`value` ROW<n BIGINT>", "counter BIGINT").replace("`value`.n", "counter")
    stages, file = record(work), work / "events.json"
    earlier = stages["restarted"]
    stages["restored"] = [*map(in_former_shard, earlier), *stages["recreated"][len(earlier) :]]
    for name, sql, stage, expected in [
        ("Flink's defaults", defaults, "updated", (13, 2)),
        ("the table", table, "deleted", (13, 2)),
        ("the table", table, "restarted", (13, 2)),
        ("a filter", filtered, "restarted", (10, 1)),
        ("the table", counter, "counters", (13, 2)),
        ("the view", view, "restarted", (13, 2)),
        ("the view", view, "recreated", (13, 3)),
        ("the view", view, "restored", (13, 3)),
    ]:
        rows = query(java, sql, stages[stage], file)
        assert rows == [expected], f"{name}, {stage}: {rows}\n{file.read_text()}"
        print(f"flink: {name}, {stage}: {rows}")
    assert query(java, defaults, stages["restarted"], file) != [(13, 2)], "the events do not need the settings"


with tempfile.TemporaryDirectory() as directory:
    gateway = JavaGateway.launch_gateway(
        classpath=f"{sysconfig.get_path('purelib')}/pyflink/lib/*",
        # The jobs are too short for the optimizing compiler to pay off.
        javaopts=["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx1g", f"-Djava.io.tmpdir={directory}"],
        die_on_exit=True,
        enable_auth=True,
    )
    try:
        check(gateway, Path(directory))
    except Py4JJavaError as error:
        # Its text comes from the running Java process.
        raise SystemExit(str(error)) from None
    finally:
        gateway.shutdown()
        gateway.java_process.kill()
        gateway.java_process.wait()
