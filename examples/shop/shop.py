"""A shop with sessions, a rate limiter and carts. Each instance uses only the region in TOMBOLO_ENDPOINTS."""

import os
import secrets

from flask import Flask, Response, abort, jsonify, request

import tombolo

SESSION_SECONDS = 1800
REQUESTS_MAX = int(os.environ.get("SHOP_REQUESTS_MAX", "60"))
WINDOW_SECONDS = int(os.environ.get("SHOP_WINDOW_SECONDS", "60"))

app = Flask(__name__)
db = tombolo.Client(os.environ.get("TOMBOLO_ENDPOINTS", "127.0.0.1:7101"), timeout=20)
sessions, rates, carts = (db.namespace(f"shop-{name}") for name in ("sessions", "rates", "carts"))


@app.cli.command()
def init() -> None:
    """Create the namespaces. Workers do not, because they must also start during a partition."""
    db.create_namespace(sessions.name, "lww", exist_ok=True, ack_regions=1)
    db.create_namespace(rates.name, "counter", exist_ok=True, ack_regions=1)
    db.create_namespace(carts.name, "map", exist_ok=True, ack_regions=1)


def admit() -> bytes:
    """Returns the request's user, after counting the request and extending the session."""
    session = request.cookies.get("session")
    if not session or (user := sessions.get(session)) is None:
        abort(401)
    if (rates.incr(user, ttl=WINDOW_SECONDS) or 0) > REQUESTS_MAX:
        abort(429)
    # Unlike a put, this cannot undo a logout in another region.
    sessions.touch(session, SESSION_SECONDS)
    return user


@app.post("/login/<user>")
def login(user: str) -> Response:
    """A real shop would check a password here."""
    session, response = secrets.token_urlsafe(), jsonify(user=user)
    sessions.put(session, user, ttl=SESSION_SECONDS)
    response.set_cookie("session", session, httponly=True, samesite="Strict")
    return response


@app.post("/logout")
def logout() -> Response:
    sessions.delete(request.cookies.get("session") or abort(401))
    return jsonify({})


@app.get("/cart")
def show() -> Response:
    return jsonify(carts.hgetall(admit()))


@app.post("/cart/<item>")
def add(item: str) -> Response:
    # Each item is a counter, so that the additions of all regions count.
    return jsonify({item: carts.incr(admit(), field=item)})


@app.errorhandler(tombolo.TomboloError)
def failed(error: tombolo.TomboloError) -> tuple[Response, int]:
    app.logger.warning("%r", error)
    return jsonify(error=error.reason or error.code), 400 if isinstance(error, tombolo.InvalidArgumentError) else 503
