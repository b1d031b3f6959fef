"""A worker of Kafka Connect reads the events with the settings of the guide."""

import json
import re
from pathlib import Path

from brokers import JARS, JAVA, PLAIN, WORKER, events
from harness import TOMBOLO, WORK, file, process, run, sink, wait_until

GUIDE = Path(__file__).parents[3] / "docs/develop/sinks.md"


def properties(name, *lines):
    return file(f"{name}.properties", "\n".join(lines).encode())


def worker(topic):
    classes = WORK / "classes"
    source = Path(__file__).with_name("Rows.java")
    jars = ":".join(map(str, Path(JARS).parent.glob("*.jar")))
    run(*JAVA, "-m", "jdk.compiler/com.sun.tools.javac.Main", "-cp", jars, "-d", classes, source)
    (classes / "META-INF/services").mkdir(parents=True)
    (classes / "META-INF/services/org.apache.kafka.connect.sink.SinkConnector").write_text("Rows")
    (guide,) = re.findall(r"^```properties\n(.*?)^```", GUIDE.read_text(), re.DOTALL | re.MULTILINE)
    converters = re.findall(r"^\w+\.converter=.*", guide, re.MULTILINE)
    own = [f"bootstrap.servers={PLAIN}", f"listeners=http://{WORKER}", f"offset.storage.file.filename={WORK}/offsets"]
    files = [properties("worker", *own, *converters, "plugin.discovery=service_load")]
    for name, lines in [("rows", [guide, f"topics={topic}"]), ("notices", [f"topics={topic}.notices"])]:
        output = file(f"{name}.jsonl", b"")
        files.append(properties(name, *lines, f"name={name}", "connector.class=Rows", f"file={output}"))
    main = "org.apache.kafka.connect.cli.ConnectStandalone"
    return process(WORK / "worker.log", *JAVA, "-cp", f"{classes}:{JARS}", main, *files)


def read(name, count):
    """Waits for this many records of a connector, and returns their keys and values without the absent fields."""
    path = WORK / f"{name}.jsonl"
    wait_until(name, lambda: path.read_text().count("\n") >= 2 * count, WORK / "worker.log")
    lines = [json.loads(it) for it in path.read_text().splitlines()]
    lines = [it and {name: field for name, field in it.items() if field is not None} for it in lines]
    return list(zip(lines[::2], lines[1::2], strict=True))


def test_debeziums_transformation_gives_the_rows(feed):
    options = feed.create("siblings", count=1)
    run(TOMBOLO, "put", "lemon", '{"price": 2.50, "id": 12345678901234567890}')
    with worker(feed.name), sink(*options, "--schemas"):
        run(TOMBOLO, "delete", "lemon")
        run(TOMBOLO, "put", "pear", "green")
        read("rows", 3)
        run(TOMBOLO, "put", "--key-encoding", "hex", "ff", "-", data=b"\xfe")
        assert read("rows", 4) == [
            ({"key": "lemon"}, {"key": "lemon", "value": '{"price": 2.50, "id": 12345678901234567890}'}),
            ({"key": "lemon"}, None),
            ({"key": "pear"}, {"key": "pear", "value_text": "green"}),
            ({"key_base64": "/w=="}, {"key_base64": "/w==", "value_base64": "/g=="}),
        ]
        notices = read("notices", 3)
        assert [(key, it["type"]) for key, it in notices[:1]] == [({"sink": feed.name}, "snapshot_started")]
        assert "min_generation" in notices[2][1]


def assert_described(schema, payload):
    """Connect drops the members that the schema lacks, and turns those of another type into something else."""
    if payload is not None and schema["type"] == "struct":
        fields = {it["field"]: it for it in schema["fields"]}
        for name, member in payload.items():
            assert_described(fields[name], member)
    elif payload is not None:
        assert isinstance(payload, {"string": str, "int64": int, "boolean": bool}[schema["type"]]), schema


def test_the_schema_describes_every_member(feed):
    options, found = feed.create(), set()
    for rule, writes in [
        ("siblings", [["put", "k", "a", "--ttl", "1h"], ["put", "k", "b"]]),
        ("json", [["put", "k", '{"a": null}']]),
        ("counter", [["mutate", "k", "add=1"]]),
        ("set", [["mutate", "k", "insert=a"]]),
    ]:
        run(TOMBOLO, "ctl", "namespace", "create", f"typed-{rule}", "--rule", rule)
        with sink(f"typed-{rule}", *options[1:], "--schemas", "--accept", "loss", "-n", f"typed-{rule}"):
            count = len(events(feed.name)) + len(writes)
            for write in writes:
                run(TOMBOLO, *write, "-n", f"typed-{rule}")
            wait_until(rule, lambda count=count: len(events(feed.name)) == count)
    for event in events(feed.name) + events(f"{feed.name}.notices"):
        assert_described(event["schema"], event["payload"])
        found |= {*event["payload"], *(event["payload"].get("after") or {})}
    assert found >= {"value", "expire_ms", "counter", "set", "write", "reason"}
