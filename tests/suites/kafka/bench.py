"""Follows the metrics of a sink under load, for scripts/lib/bench-sink, which starts the processes."""

import json
import os
import re
import sys
import time
import urllib.request
from pathlib import Path

WORK, SECONDS, PROCESS = Path(sys.argv[1]), float(sys.argv[2]), Path("/proc", sys.argv[3])
LAG_SECONDS_MAX = 5
CATCH_UP_SECONDS = 120
LOG = WORK / "sink.log"
URL = re.search(r"http://\S+/metrics", LOG.read_text())[0]


def metrics():
    text = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(URL, timeout=10).read().decode()
    return {name: float(value) for name, value in re.findall(r"^tombolo_sink_(\w+)\{.*\} (.*)$", text, re.M)}


def report(name):
    """What `tombolo bench` has printed; None while it runs."""
    try:
        return json.loads((WORK / f"{name}.json").read_text())
    except ValueError:
        return None


lags, loaded, deadline = [], None, time.monotonic() + SECONDS + CATCH_UP_SECONDS
while True:
    loaded, now = loaded or report("with"), metrics()
    lags.append(now.get("lag_seconds", float("inf")))
    if loaded and lags[-1] == 0:
        break
    if time.monotonic() > deadline:
        sys.exit("the sink has not caught up\n" + LOG.read_text())
    time.sleep(0.2)

events = now["events_total"]
ticks = sum(map(int, (PROCESS / "stat").read_text().rsplit(")", 1)[1].split()[11:13]))
peak = int(re.search(r"VmHWM:\s*(\d+)", (PROCESS / "status").read_text())[1])
rates = [it["operations_per_second"] for it in (report("alone"), loaded)]
print(f"puts per second: {rates[0]:.0f} without the sink, {rates[1]:.0f} with it")
print(f"{loaded['operations']} puts, {events:.0f} events, {now['resets_total']:.0f} repeated snapshots")
print(f"lag: median {sorted(lags)[len(lags) // 2]:.3f} s, highest {max(lags):.3f} s")
print(f"sink: {ticks / os.sysconf('SC_CLK_TCK') / events * 1e6:.0f} µs of CPU per event, at most {peak >> 10} MiB")
if events < loaded["operations"] or now["resets_total"] or max(lags) > LAG_SECONDS_MAX:
    sys.exit("the sink has not kept up")
