"""Mirrors through a kill, splits and a trimmed change log."""

from driver import Driver, Handle, each
from node import Node
from proxy import Proxy
from support import eventually

KEYS = 320
# All values together are much larger than the node's history, and than one message of a snapshot.
VALUE_BYTES = 1000


class Settings:
    """The keys of a prefix, and what they must be."""

    def __init__(self, node: Node, prefix: str) -> None:
        self.values = {f"{prefix}/{number:03}": "" for number in range(KEYS)}
        self._node = node

    def rewrite(self, letter: str, *, every: int = 1) -> None:
        changed = dict.fromkeys(list(self.values)[::every], letter * VALUE_BYTES)
        self._node.write(changed)
        self.values |= changed

    def delete(self, *, every: int) -> None:
        deleted = dict.fromkeys(list(self.values)[::every])
        self._node.write(deleted)
        self.values = {name: value for name, value in self.values.items() if name not in deleted}

    def wait_for(self, mirrors: list[Handle]) -> None:
        each(mirrors, lambda mirror: eventually(lambda: dict(mirror("mirror_entries")) == self.values))


def test_a_mirror_converges(drivers: list[Driver], node: Node, proxy: Proxy, key: str) -> None:
    settings = Settings(node, key)
    settings.rewrite("a")
    node.write({f"other/{key}": "outside of the prefix"})
    mirrors = each([driver.connect(node.endpoints) for driver in drivers], lambda db: db.open("mirror", prefix=key))
    for mirror in mirrors:
        assert dict(mirror("mirror_entries")) == settings.values, f"{mirror.language} returns before its snapshot ends"

    node.kill()
    node.start()
    settings.delete(every=41)
    settings.rewrite("b", every=37)
    node.split()
    settings.delete(every=43)
    settings.wait_for(mirrors)

    with proxy.holding_replies():
        # The mirrors miss these deletions, so only a `Reset` removes the keys.
        proxy.cut()
        position = node.position()
        settings.delete(every=7)
        node.split()
        settings.rewrite("c")
        eventually(lambda: node.has_trimmed(position))
        proxy.cut()
        saved = save_within_snapshot(mirrors, proxy, settings)

    # The saved mirrors have the new values of some of these keys, and the old ones of the others.
    settings.delete(every=31)
    settings.rewrite("d", every=29)
    settings.wait_for(each(mirrors, lambda mirror: mirror.open("mirror", prefix=key, saved=saved[mirror.language])))


def save_within_snapshot(mirrors: list[Handle], proxy: Proxy, settings: Settings) -> dict[str, str]:
    """Lets replies trickle, and saves and closes each mirror as soon as it has a part of the new values."""
    saved: dict[str, str] = {}

    def save_if_begun(mirror: Handle) -> None:
        entries = dict(mirror("mirror_entries"))
        assert entries.keys() >= settings.values.keys(), "keys have vanished during a snapshot"
        if entries.items() & settings.values.items():
            assert not entries.items() >= settings.values.items(), "the snapshot has arrived at once"
            saved[mirror.language] = mirror("save_mirror")
            mirror("close_mirror")

    def trickle() -> bool:
        proxy.allow(8 << 10)
        each([mirror for mirror in mirrors if mirror.language not in saved], save_if_begun)
        return len(saved) == len(mirrors)

    eventually(trickle)
    return saved
