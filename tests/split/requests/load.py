"""Executes lines of the form `put KEY VALUE` and `get KEY`, and prints a line for each."""

import sys

import tombolo

with tombolo.Client(sys.argv[1], timeout=45) as db:
    for line in sys.stdin:
        verb, key, *value = line.split()
        if verb == "put":
            db.put(key, *value)
        print((db.get(key) or b"").decode() if verb == "get" else "", flush=True)
