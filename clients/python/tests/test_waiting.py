"""Locks and watches during outages, and when they are cancelled."""

import asyncio
import signal
import threading

import pytest

import tombolo
from fake import SILENCE, Failure, Region
from support import PATIENCE, eventually, run

# The client does not repeat a call after this.
DOWN = Failure("DEADLINE_EXCEEDED", "REPLICATION_PENDING")
COMMITTED = {"committed": True, "results": [{"dot": {"region": 1, "incarnation": 1, "seq": 5}}]}


@pytest.fixture
def us():
    region = Region("us")
    yield region
    region.stop()


def last_action(region):
    return region.received["Commit"][-1].request.writes[0].WhichOneof("action")


def test_a_waiter_outlasts_an_outage_unless_it_has_a_limit(us, connect, mode):
    db = connect(mode, us.addresses)
    us.script["Commit"] = [DOWN, DOWN, COMMITTED]
    with db.lock("l", ttl=600) as lock:
        assert lock.fencing_number == 5
    us.script["Commit"] = [DOWN, COMMITTED]
    with pytest.raises(tombolo.ReplicationPendingError):
        db.lock("l", wait=0).acquire()
    eventually(lambda: last_action(us) == "delete")


def test_a_lock_waits_for_the_first_answer_only_with_a_limit(us, connect, mode):
    us.script.update(GetCluster=[Failure("UNAVAILABLE")], Commit=[COMMITTED])
    db = connect(mode, us.addresses, timeout=1)
    with pytest.raises(tombolo.UnavailableError):
        db.lock("l").acquire()
    threading.Timer(2, us.script.update, kwargs={"GetCluster": []}).start()
    lock = db.lock("l", ttl=600, wait=PATIENCE)
    lock.acquire()
    assert lock.held


def test_a_cancelled_task_releases_what_it_may_have_taken(us):
    async def cancel():
        async with tombolo.asyncio.Client(us.addresses, timeout=PATIENCE, attempt_timeout=1) as db:
            task = asyncio.create_task(db.lock("l", ttl=600).acquire())
            await asyncio.to_thread(eventually, lambda: us.received.get("Commit"))
            task.cancel()
            us.script["Commit"] = [COMMITTED]
            with pytest.raises(asyncio.CancelledError):
                await task
            await asyncio.to_thread(eventually, lambda: last_action(us) == "delete")

    us.script["Commit"] = [SILENCE]
    run(cancel())


def test_ctrl_c_releases_what_may_have_been_taken(us, connect):
    def press():
        eventually(lambda: us.received.get("Commit"))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    us.script["Commit"] = [SILENCE]
    lock = connect("sync", us.addresses, attempt_timeout=1).lock("l", ttl=600)
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    threading.Thread(target=press, daemon=True).start()
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    signal.signal(signal.SIGUSR1, before)
    us.script["Commit"] = [COMMITTED]
    eventually(lambda: last_action(us) == "delete")


def test_a_watch_has_no_limit_by_default(us, connect, mode, monkeypatch):
    module = tombolo._sync.watch if mode == "sync" else tombolo._async.watch
    now = module.monotonic
    # A limit of a minute or two would have passed when the watch tries to reconnect.
    db = connect(mode, us.addresses, timeout=600)
    watch = db.watch(checkpoint_interval=600)
    monkeypatch.setattr(module, "monotonic", lambda: now() - 120)
    change = {"events": [{"change": {"key": b"k"}}]}
    us.script["Watch"] = [[Failure("UNAVAILABLE")], [Failure("DEADLINE_EXCEEDED", "DEADLINE")], [change, SILENCE]]
    assert eventually(watch.poll).key == b"k"
    watch.close()
