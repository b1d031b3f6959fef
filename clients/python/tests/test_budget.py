"""The retry budget, against scripted nodes."""

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import fake
import tombolo
from support import PATIENCE
from tombolo import _budget

Connect = Callable[..., Any]
OVERLOADED = fake.Failure("RESOURCE_EXHAUSTED", "OVERLOADED", {"retry": "safe"})
NO_LEADER = fake.Failure("UNAVAILABLE", "NO_LEADER", {"retry": "safe"})


@pytest.fixture
def region(monkeypatch: pytest.MonkeyPatch) -> Iterator[fake.Region]:
    """Its clients have two tokens, and no allowance."""
    monkeypatch.setattr(_budget, "_TOKENS_MAX", 2)
    monkeypatch.setattr(_budget, "_TOKENS_PER_SECOND", 0)
    region = fake.Region("us")
    yield region
    region.stop()


def test_time_and_successes_refill_the_budget_up_to_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    monkeypatch.setattr(_budget, "monotonic", lambda: now)
    budget = _budget.Budget()
    repeated = _budget.Repeats(budget)

    def take_all() -> int:
        return sum(budget.take() for _ in range(1000))

    assert repeated.take()
    assert take_all() == 99
    repeated.succeeded()
    assert take_all() == 1
    for _ in range(50):
        repeated.succeeded()
    assert take_all() == 5
    now += 2
    assert take_all() == 20
    now += 60
    assert take_all() == 100


def test_only_refusals_for_lack_of_room_need_tokens(region: fake.Region, connect: Connect, mode: str) -> None:
    db = connect(mode, region.addresses, attempt_timeout=PATIENCE)
    db.put("k", "v")
    region.script["Put"] = [OVERLOADED]
    with pytest.raises(tombolo.TomboloError) as raised:
        db.put("k", "v", timeout=1.5)
    assert raised.value.reason == "OVERLOADED"
    assert not isinstance(raised.value, tombolo.OutcomeUnknownError)
    assert len(region.received.pop("Put")) <= 1 + 3
    region.script["Put"] = [NO_LEADER] * 3 + [{}]
    db.put("k", "v")


def test_a_slow_attempt_is_awaited_without_a_token(
    region: fake.Region, connect: Connect, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_budget, "_TOKENS_MAX", 0)
    region.script["Put"] = [lambda: time.sleep(2) or {}]
    connect(mode, region.addresses, attempt_timeout=1.6).put("k", "v")
    assert len(region.received["Put"]) == 1
