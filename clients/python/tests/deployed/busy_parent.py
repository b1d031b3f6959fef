"""Forks again and again, with TLS and a token, while threads read and a write waits for the end of a partition."""

import logging
import os
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import tombolo

key, files = os.environ["KEY"], os.environ["FILES"]
tls = tombolo.TLS(f"{files}/certs/ca.crt", server_name=f"us.{os.environ['CLUSTER']}.tombolo.internal")
limits = {"timeout": 120, "attempt_timeout": 120, "connect_timeout": 60}
db = tombolo.Client(os.environ["ADDRESS"], tls=tls, token_file=f"{files}/app.token", **limits)
db.put(key, "v")
stop, logged = threading.Event(), []
logging.getLogger("tombolo").setLevel(logging.DEBUG)
logging.getLogger("tombolo").addFilter(lambda record: logged.append(record.getMessage()))


def read():
    while not stop.is_set():
        assert db.get(key) == b"v"


with ThreadPoolExecutor() as pool:
    jobs = [pool.submit(db.put, key + "!", "v", ack_regions=1), pool.submit(read), pool.submit(read)]
    try:
        for number in range(20):
            db.get(key)
            if (child := os.fork()) == 0:
                signal.alarm(60)
                db.put(f"{key}:{number}", "")
                db.close()
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        assert not any(job.done() for job in jobs)
    finally:
        stop.set()
        subprocess.run([os.environ["PROGRAM"], "demo", "heal", "--data-dir", files], check=True)
    for job in jobs:
        job.result()
assert db.count(key + ":") == 20
assert not [line for line in logged if line.endswith(("FORKED", "UNAVAILABLE", "CANCELLED"))], logged
