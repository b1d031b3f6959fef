"""The way of a team's data, by the manual: from an export of DynamoDB into one region, and from the other to Kafka."""

import gzip
import json
import re
import time
from decimal import Decimal
from pathlib import Path

from reader import section
from support import ROOT, TOOLS, background, run, wait_until

BROKER = "127.0.0.1:9092"


def topic(action):
    return run(TOOLS / "kafka/python/bin/python", Path(__file__).with_name("topic.py"), action, BROKER, "orders")


def write_export(folder):
    """Returns the items that have not expired, by key."""
    folder.mkdir()
    live, now = {}, int(time.time())
    for part, customer in enumerate(["ada", "bob", "zoë"]):
        with gzip.open(folder / f"{part}.json.gz", "wt") as file:
            for number in range(200):
                total, expiry = f"{number}.12345678901234567890123456789", now + (86_400 if number % 10 else -60)
                item = {
                    "customer": {"S": customer},
                    "id": {"N": str(number)},
                    "total": {"N": total},
                    "lines": {"L": [{"M": {"paid": {"BOOL": True}, "note": {"NULL": True}}}]},
                    "ttl": {"N": str(expiry)},
                }
                print(json.dumps({"Item": item}), file=file)
                if expiry > now:
                    fields = {"total": Decimal(total), "lines": [{"paid": True, "note": None}], "ttl": expiry}
                    live[f"{customer}/{number}"] = {"customer": customer, "id": number, **fields}
    return live


def test_an_export_that_one_region_loads_is_in_the_topic_that_the_other_feeds(new_reader, tmp_path):
    reader = new_reader("us", "eu")
    reader.describe()
    reader.install()
    items = write_export(reader.home / "data")

    # The sink of the guide delivers `products` to a webhook.
    guide = section("sinks", "Run it under a supervisor").replace("products", "orders")
    sink = re.search(r"```sh\n(.*?)\n```", guide, re.S)[1]
    sink = re.sub(r"--webhook \S+ --webhook-secret-file \S+", f"--kafka {BROKER} --topic orders", sink)
    grants = " ".join(re.findall(r"`((?:read|write):\S+)`", guide))
    reader.run(f"""
        tombolo ctl namespace create orders
        tombolo ctl namespace create sinks
        tombolo ctl access role create search {grants}
        tombolo ctl access user create search --role search
        tombolo ctl access token create search -o raw > search.token
    """)
    in_eu = "--context eu --token-file search.token"
    wait_until("the token is in eu", lambda: reader.attempt(f"tombolo count -n orders {in_eu}").returncode == 0)
    (load,) = re.findall(r"^cat data/.*--format dynamodb.*", (ROOT / "docs/develop/load.md").read_text(), re.M)

    def topic_items():
        events = [json.loads(line, parse_float=Decimal) for line in topic("read").split("\n") if line]
        items = {event["after"]["key"]: event["after"]["value"] for event in events}
        assert len(items) == len(events)
        return items

    def status():
        return json.loads(reader.run("tombolo sink status --context eu"))

    log = tmp_path / "kafka.log"
    with background(log, ROOT / "tests/suites/kafka/broker", tmp_path / "kafka", BROKER.split(":")[1]) as broker_runs:
        wait_until("Kafka runs", lambda: broker_runs() and "Kafka Server started" in log.read_text())
        topic("create")
        command = ["bash", "-c", f"exec {sink} {in_eu}"]
        with background(tmp_path / "sink.log", *command, cwd=reader.home, env=reader.environment) as sink_runs:
            reader.run(load)
            wait_until("the topic is complete", lambda: sink_runs() and len(topic_items()) >= len(items))
            wait_until("the sink has caught up", lambda: (status()["state"], status()["lagMs"]) == ("streaming", 0))
            assert (status()["region"], status()["warnings"]) == ("eu", [])
            assert topic_items() == items
