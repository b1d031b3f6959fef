"""Prints all keys with their values, so that the scan waits for the reader of the output."""

import json
import sys

import tombolo

with tombolo.Client(sys.argv[1], timeout=300) as db:
    for entry in db.scan():
        print(json.dumps({"key": entry.key.decode(), "value": entry.value.decode()}), flush=True)
