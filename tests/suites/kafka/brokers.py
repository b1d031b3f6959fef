"""Apache Kafka with a listener for each way to connect, and its topics."""

import contextlib
import itertools
import json
import os
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition, admin

from harness import BASE_PORT, CERTIFICATE, KEY, PASSWORD, ROOT, TIMEOUT, USER, WORK, file, process, wait_until

PLAIN, CONTROLLER, TLS, TLS_LOGIN, BEHIND_FRONT, FRONT, SECOND, WORKER = (
    f"127.0.0.1:{BASE_PORT + 40 + number}" for number in range(8)
)
CLIENT = {"bootstrap.servers": PLAIN, "log_level": 0}
COMPACTED = {"cleanup.policy": "compact"}
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
MARKERS = itertools.count()
JARS = os.environ["KAFKA_JARS"]


@contextlib.contextmanager
def broker(name, *properties):
    log = WORK / f"{name}.log"
    with process(log, Path(__file__).with_name("broker"), WORK / name, str(BASE_PORT + 40), *properties) as started:
        wait_until("the broker", lambda: "Kafka Server started" in log.read_text() or started.poll() is not None, log)
        assert started.poll() is None, log.read_text()[-5000:]
        yield started


@contextlib.contextmanager
def first_broker():
    listeners = f"PLAINTEXT://{PLAIN},SSL://{TLS},SASL_SSL://{TLS_LOGIN},SASL_PLAINTEXT://"
    security = "org.apache.kafka.common.security"
    plain = f'{security}.plain.PlainLoginModule required user_{USER}="{PASSWORD}";'
    scram = f"{security}.scram.ScramLoginModule required;"
    with broker(
        "first",
        f"listeners=CONTROLLER://{CONTROLLER},{listeners}{BEHIND_FRONT}",
        f"advertised.listeners={listeners}{FRONT}",
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,"
        + ",".join(f"{it}:{it}" for it in ("PLAINTEXT", "SSL", "SASL_SSL", "SASL_PLAINTEXT")),
        "ssl.client.auth=required",
        "ssl.keystore.type=PEM",
        f"ssl.keystore.location={file('broker.pem', KEY.read_bytes() + CERTIFICATE.read_bytes())}",
        "ssl.truststore.type=PEM",
        f"ssl.truststore.location={ROOT}",
        f"sasl.enabled.mechanisms={','.join(MECHANISMS)}",
        *(
            f"listener.name.{listener}.{it.lower()}.sasl.jaas.config={plain if it == 'PLAIN' else scram}"
            for listener in ("sasl_ssl", "sasl_plaintext")
            for it in MECHANISMS
        ),
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users=User:ANONYMOUS",
        "allow.everyone.if.no.acl.found=true",
        "log.cleaner.backoff.ms=200",
    ):
        set_password(USER, PASSWORD)
        yield


def second_broker():
    return broker("second", "process.roles=broker", "node.id=2", f"listeners=PLAINTEXT://{SECOND}")


def ask(call, *requests):
    client = admin.AdminClient(CLIENT)
    return [it.result(TIMEOUT) for it in getattr(client, call)(list(requests)).values()]


def set_password(user, password):
    for mechanism in (admin.ScramMechanism.SCRAM_SHA_256, admin.ScramMechanism.SCRAM_SHA_512):
        credential = admin.ScramCredentialInfo(mechanism, 4096)
        ask("alter_user_scram_credentials", admin.UserScramCredentialUpsertion(user, credential, password.encode()))
    settle()


def settle():
    """Waits until the broker has applied what the controller has accepted, which it does in order."""
    create_topic(f"marker-{next(MARKERS)}", 1)


def login(address, mechanism="plain", user=USER, password=PASSWORD):
    """The options of a sink."""
    secret = file("password", f"{password}\n".encode())
    return ["--kafka", address, "--sasl", mechanism, "--sasl-user", user, "--sasl-password-file", secret]


def partitions(topic):
    found = admin.AdminClient(CLIENT).list_topics(timeout=TIMEOUT).topics.get(topic)
    return [it for it in found.partitions.values() if it.leader >= 0] if found else []


def create_topic(topic, count=4, settings=COMPACTED, replicas=(1,)):
    ask("create_topics", admin.NewTopic(topic, count, replica_assignment=[list(replicas)] * count, config=settings))
    wait_until(topic, lambda: len(partitions(topic)) == count, WORK / "first.log")


def configure(topic, name, value):
    entry = admin.ConfigEntry(name, value, incremental_operation=admin.AlterConfigOpType.SET)
    ask("incremental_alter_configs", admin.ConfigResource("topic", topic, incremental_configs=[entry]))
    settle()


def records(topic):
    consumer = Consumer({**CLIENT, "group.id": "test", "enable.partition.eof": True, "fetch.wait.max.ms": 10})
    left, found = set(consumer.list_topics(timeout=TIMEOUT).topics[topic].partitions), []
    consumer.assign([TopicPartition(topic, it, OFFSET_BEGINNING) for it in left])
    while left:
        record = consumer.poll(TIMEOUT)
        assert record is not None, f"cannot read {topic}"
        if not record.error():
            found.append(record)
        elif record.error().code() == KafkaError._PARTITION_EOF:
            left.discard(record.partition())
    consumer.unassign()
    consumer.close()
    return found


def events(topic):
    """None stands for a tombstone."""
    return [it.value() and json.loads(it.value()) for it in records(topic)]


def keys(topic):
    return sorted(json.loads(it.key())["key"] for it in records(topic))


def replay(topic):
    """The values with which a consumer ends that reads the partitions from the last to the first."""
    last = {json.loads(it.key())["key"]: it.value() for it in sorted(records(topic), key=lambda it: -it.partition())}
    rows = {key: json.loads(event)["after"] for key, event in last.items() if event}
    return {key: row.get("value_text") for key, row in rows.items() if row}
