# Generated from _async/failover.py by generate.py. Do not edit.
"""Chooses the region for each attempt of one call, and decides when the call leaves it.

A call leaves a region that refuses it, in which no node answers, or that has failed for a part of the deadline. It
then reads the policy again, and takes the best region that it has not tried. After the last one, it starts over.

Invariants:
* A key is sent only to a listed region that has confirmed its name, and that the policy named as a holder.
* An unknown outcome stays unknown if the call fails in another region, which may not have received the write.
* After an unknown outcome, a write that is unsafe to execute twice is sent only to the same region.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from time import monotonic

from google.protobuf.message import Message

from .. import _placement as placement
from .. import _status as status
from .._admin import NamespaceInfo
from .._config import log
from .._placement import Need, Purpose
from .._status import Verdict
from ..errors import ClosedError, OutcomeUnknownError, TomboloError
from .calls import Trip
from .detour import Detour
from .regions import Regions, optional_until
from .router import Router


@dataclass
class _Unknown:
    """The first attempt that may have been applied."""

    region: str
    is_pinned: bool = False
    """Whether the write must not go to another region."""
    has_moved: bool = False


class FailoverTrip(Trip):
    _policy: NamespaceInfo

    def __init__(self, regions: Regions, namespace: str, purpose: Purpose, timeout: float) -> None:
        super().__init__(regions.routers[regions.names[0]], timeout)
        self._config = self._router.config
        self._regions = regions
        self._namespace = namespace
        self._purpose = purpose
        self._has_policy = False
        self._current: str | None = None
        self._unknown: _Unknown | None = None
        # Whether the current attempt ends early, to leave time for another region.
        self._is_shortened = False
        # The detour in which this write runs, and the detour that ends if it succeeds in the first holder.
        self._detour: Detour | None = None
        self._left_detour: Detour | None = None
        self.succeeded()

    def end(self, reply: Message | None) -> None:
        self._has_written(getattr(reply, "session_token", None))
        self._end_write()

    def _has_written(self, token: bytes | None) -> None:
        if token and self._detour:
            self._detour.add(token)
        elif token and self._left_detour:
            self._left_detour.has_ended = True

    def _end_write(self) -> None:
        if self._detour:
            self._detour.end_write()
        self._detour = None

    def succeeded(self) -> None:
        # The regions that the call has left since its last pause, and why it has left the last one.
        self._tried: set[str] = set()
        self._failure: TomboloError | None = None
        self._failing_since: float | None = None
        self._backoff = status.Backoff()

    def attempt_timeout(self) -> float:
        # Two attempts in one region leave time for another region.
        return min(self._config.attempt_timeout, self.timeout / 4)

    def router(self, until: float) -> Router:
        self.runtime.check_open()
        if self._current is None:
            self._current = self._choose(until)
        if self._unknown:
            self._unknown.has_moved |= self._unknown.region != self._current
        return self._regions.routers[self._current]

    def wait_until(self, until: float) -> float:
        # A read that waits for its session leaves time for another holder, which may have what the session has seen.
        self._is_shortened = self._purpose.need is Need.READ and self._has_alternative()
        return (monotonic() + until) / 2 if self._is_shortened else until

    def is_in_doubt(self) -> bool:
        if self._unknown is None:
            return False
        is_forwarded = placement.home_of(self._policy, self._purpose) not in (None, self._unknown.region)
        return self._unknown.has_moved or self._current is None or is_forwarded

    def conclude(self, error: TomboloError) -> TomboloError:
        error = super().conclude(error)
        if isinstance(error, OutcomeUnknownError) and self._unknown and self._unknown.is_pinned:
            error.message += f"; repeat it only in region `{self._unknown.region}`"
            error.metadata["repeat_in_region"] = self._unknown.region
        return error

    def _choose(self, until: float) -> str:
        """The best region that has not been tried, and that has confirmed its name."""
        self._regions.probe(self._namespace)
        if not self._has_policy:
            self._policy, self._has_policy = self._regions.policy(self._namespace, until), True
        if not self._candidates():
            # The refusal is final, so a slow region gets more time to correct the cached policy.
            self._refresh(monotonic() + (until - monotonic()) / 3)
        while monotonic() < until:
            if not (candidates := self._candidates()):
                raise self._refusal()
            untried = [region for region in candidates if region not in self._tried]
            if not untried:
                pause = self._backoff.next()
                if monotonic() + pause + min(self.timeout / 10, 0.1) >= until:
                    break
                self.runtime.sleep(pause)
                self._tried.clear()
                continue
            region = self._unless_detoured(min(untried, key=self._rank), untried, until)
            self._track_write(region)
            error = self._regions.routers[region].reach(self._answer_until(until) if untried[1:] else until)
            if error is None:
                return region
            self._regions.mark_down(region)
            self._tried.add(region)
            # What another region has answered says more.
            self._failure = self._failure or status.prefixed(f"region `{region}`", error)
            self._refresh(optional_until(until))
        raise self._failure or status.deadline_exceeded()

    def _has_home(self) -> bool:
        """A home has all writes of its keys, so only calls without one need detours."""
        return placement.home_of(self._policy, self._purpose) is not None

    def _unless_detoured(self, best: str, untried: list[str], until: float) -> str:
        """The region of the namespace's detour while that works and `best` lacks its writes, or else `best`."""
        detour = self._regions.detour(self._namespace)
        if detour is None or detour.region == best or self._has_home():
            return best
        if detour.region not in untried or self._rank(detour.region) > self._rank(best):
            return best
        return best if detour.ends(best, monotonic() + (until - monotonic()) / 3) else detour.region

    def _track_write(self, region: str) -> None:
        """Lets the namespace's detour follow a write to its region."""
        self._end_write()
        # Only this call moves to the rights of a counter.
        seeks_rights = self._failure is not None and self._failure.reason == "RIGHTS_UNAVAILABLE"
        if not self._purpose.is_write or self._has_home() or seeks_rights:
            return
        if region == placement.candidates(self._policy, self._regions.names, self._purpose)[0]:
            self._left_detour = self._regions.detour(self._namespace)
        else:
            self._detour = self._regions.begin_detour_write(self._namespace, region)

    def _candidates(self) -> list[str]:
        found = placement.candidates(self._policy, self._regions.names, self._purpose)
        if self._unknown and self._unknown.is_pinned:
            return [region for region in found if region == self._unknown.region]
        return found

    def _rank(self, region: str) -> tuple[bool, bool]:
        """Lower is better. The home is not avoided, because the other holders would only forward to it."""
        is_home = region == placement.home_of(self._policy, self._purpose)
        return self._regions.is_down(region), self._regions.is_avoided(self._namespace, region) and not is_home

    def _has_alternative(self) -> bool:
        others = set(self._candidates()) - self._tried - {self._current}
        return any(region and not self._regions.is_down(region) for region in others)

    def _refusal(self) -> TomboloError:
        """The error if no listed region can serve the call. That of a server also has addresses."""
        is_pinned = self._unknown and self._unknown.is_pinned
        if self._failure and (is_pinned or self._failure.reason in ("NOT_HOLDER", "NOT_HOME")):
            return self._failure
        return placement.refusal(self._policy, self._regions.names, self._purpose)

    def _answer_until(self, until: float) -> float:
        """The end of the wait for any sign of life from a region."""
        return min(until, monotonic() + min(self._config.connect_timeout, self.timeout / 5))

    def _refresh(self, until: float, first: str | None = None) -> bool:
        """Reads the policy again. Returns whether a region has answered."""
        try:
            self._policy = self._regions.refresh(self._namespace, until, first)
        except TomboloError:
            return False
        self._pin_if_needed()
        return True

    def _pin_if_needed(self) -> None:
        if self._unknown:
            self._unknown.is_pinned |= not placement.may_repeat_elsewhere(self._policy, self._purpose)

    def leaves(self, error: TomboloError, until: float) -> bool:
        region = self._current
        if region is None:
            return False
        # A write that only lacks the confirmations of other regions.
        self._has_written(status.session_token(error))
        if self.may_have_applied:
            self._unknown = self._unknown or _Unknown(region)
            self._pin_if_needed()
        if isinstance(error, ClosedError) or not self._should_leave(region, error, until):
            return False
        log.debug("leaving region %s: %s", region, error.reason or error.code)
        self._failure = status.prefixed(f"region `{region}`", error)
        self._tried.add(region)
        self._current, self._failing_since, self._is_shortened = None, None, False
        self._follow(region, error, until)
        return True

    def _should_leave(self, region: str, error: TomboloError, until: float) -> bool:
        match error.reason:
            case "NOT_HOLDER" | "NOT_HOME" | "REGION_UNREACHABLE":
                return True
            case "RIGHTS_UNAVAILABLE":
                return self._has_alternative()
            case "HOME_MOVING" | "CONTEXT_AHEAD" | "USER_LIMIT_REACHED" | "FORKED":
                return False  # These would be the same in another region.
            case "INDEX_NOT_READY":
                return False  # The region serves all other calls, so it must not count as down.
            case "LAG_EXCEEDED" | "REGION_ISOLATED" | "REGION_SEEDING" | "REGION_FENCED" | "COUNTERS_WENT_BACK":
                avoids = True
            case "SESSION_NOT_CAUGHT_UP":
                avoids = self._purpose.need is Need.READ and self._has_alternative()
            case _ if self._is_shortened and error.code in ("DEADLINE_EXCEEDED", "CANCELLED"):
                avoids = True
            case _:
                return self._is_down(region, error, until)
        if avoids:
            self._regions.avoid(self._namespace, region)
        return avoids

    def _is_down(self, region: str, error: TomboloError, until: float) -> bool:
        """Whether a failure means that the whole region is down. Records it if so."""
        verdict, now = status.verdict(error), monotonic()
        # Load that moves to another region could overload that one, too.
        if verdict is Verdict.GIVE_UP or error.code == "RESOURCE_EXHAUSTED" or until <= now:
            return False
        if verdict is Verdict.REDIRECT and error.metadata.get("leader"):
            return False
        self._failing_since = self._failing_since or now
        # Long enough for an election.
        is_down = now - self._failing_since >= min(2 * self._config.attempt_timeout, self.timeout * 2 / 5)
        if not is_down and (verdict is Verdict.OTHER_NODE or error.reason is None):
            router = self._regions.routers[region]
            is_down = not router.refresh(self._answer_until(until)) or router.is_unreachable
        if is_down:
            self._regions.mark_down(region)
        return is_down

    def _follow(self, region: str, error: TomboloError, until: float) -> None:
        """Reads the policy after the call has left a region, and adds what the region's refusal says."""
        is_refusal = error.reason in ("NOT_HOLDER", "NOT_HOME")
        is_read = self._refresh(optional_until(until), region if is_refusal else None)
        holders, home = error.metadata.get("holders"), error.metadata.get("home")
        # The error has no version, so it may be older than a policy that was read.
        if error.reason == "NOT_HOLDER" and holders and not is_read:
            self._policy = replace(self._policy, holders=tuple(name.strip() for name in holders.split(",")))
        if error.reason == "NOT_HOME" and home and not (is_read and self._purpose.key):
            self._policy = replace(self._policy, homes={b"": home})
