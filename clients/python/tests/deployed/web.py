"""Web applications that count their requests. The module uses its client before the workers are forked."""

import os

import tombolo

key = os.environ["KEY"]
hits = tombolo.Client(os.environ["ADDRESS"], timeout=60).create_namespace("counter", "counter", exist_ok=True)
async_hits = tombolo.asyncio.Client(os.environ["ADDRESS"], namespace="counter", timeout=60)


def wsgi(_, start_response):
    with hits.watch(key) as watch:
        total = hits.incr(key)
        assert watch.poll(60)
    start_response("200 OK", [])
    return [b"%d" % total]


async def asgi(scope, _, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"%d" % await async_hits.incr(key)})
