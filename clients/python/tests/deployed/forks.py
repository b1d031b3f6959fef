"""Forks while a thread writes, a watch waits and a lock is held."""

import os
import signal
import sys
import threading

import tombolo

key = os.environ["KEY"]
with tombolo.Client(os.environ["ADDRESS"], timeout=60) as first:
    region = first.cluster().region
db = tombolo.Client(regions={region: os.environ["ADDRESS"]}, timeout=60)
counters, stop, sums = db.namespace("counter"), threading.Event(), []


def add():
    while not stop.is_set():
        sums.append(counters.incr(key))


with db.lock(key, ttl=600, regional=True) as lock, db.watch(key + ":") as watch, counters.bulk_writer() as writer:
    writer.mutate(key, tombolo.Operations().incr())
    thread = threading.Thread(target=add, daemon=True)
    thread.start()
    for number in range(5):
        assert watch.poll(0.05) is None
        if (child := os.fork()) == 0:
            signal.alarm(60)
            assert not lock.held
            writer.flush()
            counters.incr(key, 1_000_000)
            db.put(f"{key}:{number}", "")
            assert watch.poll(60).key == f"{key}:{number}".encode()
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0
        assert watch.poll(60).key == f"{key}:{number}".encode()
    assert thread.is_alive()
    stop.set()
    thread.join()
assert counters.get_counter(key) == 5_000_001 + len(sums)
