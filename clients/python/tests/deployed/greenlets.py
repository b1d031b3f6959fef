"""Has more waiting watches than gevent's own pool has threads. It runs with a patched standard library."""

import os
import subprocess

import gevent
import gevent.util

import tombolo

key = os.environ["KEY"]
with tombolo.Client(os.environ["ADDRESS"], timeout=60) as db, db.lock(key, ttl=600, regional=True):
    watches = [db.watch(key + ":").__enter__() for _ in range(15)]
    waiting = [gevent.spawn(watch.poll, 60) for watch in watches]
    gevent.joinall([gevent.spawn(db.namespace("counter").incr, key) for _ in range(50)], raise_error=True)
    # Under gevent, this forks.
    subprocess.run(["true"], check=True)
    db.put(key + ":", "")
    assert [it.get().key for it in waiting] == [f"{key}:".encode()] * 15
    assert db.namespace("counter").get_counter(key) == 50
    assert db.count(key + ":") == 1

    writer = db.namespace("counter").bulk_writer()
    for _ in range(50):
        writer.mutate(key, tombolo.Operations().incr())
    flushing = gevent.spawn(gevent.util.wrap_errors(tombolo.ClosedError, writer.flush))
    gevent.sleep(0.01)
    if (child := os.fork()) == 0:
        flushing.join(5)
        os._exit(0)
    os.waitpid(child, 0)
    assert flushing.get() is None
    assert db.namespace("counter").get_counter(key) == 100
    assert watches[0].poll(0.05) is None
print("done")
