"""Creates or reads a compacted topic. It runs with the Python of `scripts/lib/tools kafka`.

Usage: topic.py create|read BROKER TOPIC
"""

import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 3
action, broker, topic = sys.argv[1:]

if action == "create":
    admin = AdminClient({"bootstrap.servers": broker})
    topics = [NewTopic(topic, PARTITIONS, config={"cleanup.policy": "compact"}), NewTopic(f"{topic}.notices", 1)]
    for creation in admin.create_topics(topics).values():
        creation.result()
else:
    consumer = Consumer({"bootstrap.servers": broker, "group.id": "reader", "enable.partition.eof": True})
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
    # What compaction keeps: the last record of each key.
    last, ended = {}, set()
    while len(ended) < PARTITIONS:
        record = consumer.poll(60)
        if record.error():
            assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
            ended.add(record.partition())
        else:
            last[record.key()] = record.value()
    print(b"\n".join(filter(None, last.values())).decode())
