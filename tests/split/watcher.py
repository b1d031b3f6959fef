"""Continues a copy of the namespace `default` until a snapshot is complete, and prints it.

Arguments: an endpoint, and the file that keeps the copy and its token.
"""

import json
import sys
from pathlib import Path

import tombolo

file = Path(sys.argv[2])
token, rows = json.loads(file.read_text()) if file.exists() else ("", {})
with tombolo.Client(sys.argv[1]) as db, db.watch(snapshot=True, resume=bytes.fromhex(token) or None) as watch:
    for event in watch:
        match event:
            case tombolo.SnapshotEntry(key=key, shard=shard, versions=[version]):
                rows[key.decode()] = (shard, version.value.decode())
            case tombolo.Reset(shard=shard):
                rows = {key: row for key, row in rows.items() if row[0] != shard}
            case tombolo.SnapshotDone(shards_left=0):
                break
    file.write_text(json.dumps([watch.token.hex(), rows]))
print(json.dumps({key: value for key, (_, value) in rows.items()}))
