"""Executes lines of the form `NAMESPACE COMMAND KEY [ARGUMENT]` as the program would, and prints a line for each."""

import sys

import tombolo

OPERATIONS = {
    "add=1": tombolo.Operations().incr(),
    "insert=a": tombolo.Operations().sadd("a"),
    "a:assign=v": tombolo.Operations().assign("v", field="a"),
    "enable": tombolo.Operations().set_flag(),
    "max=v": tombolo.Operations().maximum("v"),
    "min=v": tombolo.Operations().minimum("v"),
}

with tombolo.Client(sys.argv[1], timeout=45) as db:
    for line in sys.stdin:
        name, command, key, *argument = line.split()
        keys = db.namespace(name)
        if command == "put":
            keys.put(key, *argument)
        elif command == "mutate":
            keys.mutate(key, OPERATIONS[argument[0]])
        print((keys.get(key) or b"").decode() if command == "get" else "", flush=True)
