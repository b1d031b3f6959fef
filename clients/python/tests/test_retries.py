"""What is repeated, and where, against scripted regions."""

import base64
import pickle

import pytest
from opentelemetry import trace

import tombolo
from fake import SILENCE, Failure, Region
from support import PATIENCE, eventually, run
from tombolo import Batch, Session
from tombolo._topology import shard_of

UNKNOWN = Failure("UNAVAILABLE", "OUTCOME_UNKNOWN", {"write": "may stand"})
ISOLATED = Failure("UNAVAILABLE", "REGION_ISOLATED", {"retry": "safe"})
BROKEN = Failure("UNAVAILABLE")
HOME_IN_US = {"regions": {"all": True}, "writes": {"homes": [{"region": "us"}]}}


@pytest.fixture
def us():
    region = Region("us")
    yield region
    region.stop()


@pytest.fixture
def eu():
    region = Region("eu")
    yield region
    region.stop()


@pytest.fixture
def db(us, connect, mode):
    return connect(mode, us.addresses[0], attempt_timeout=PATIENCE)


@pytest.fixture
def world(us, eu, connect, mode):
    return connect(mode, regions={"us": us.addresses, "eu": eu.addresses}, attempt_timeout=PATIENCE)


def request_ids(*regions, method="Put"):
    calls = [call for region in regions for call in region.received.get(method, [])]
    return [(call.request.request_id.client, call.request.request_id.number) for call in calls]


def test_a_commit_whose_shard_has_split_is_sent_to_each_child(us, db):
    children = [[key for key in (b"k%d" % it for it in range(10, 50)) if shard_of(key, 4) == at] for at in (0, 1)]
    keys = sorted(children[0] + children[1])
    us.script["Commit"] = [Failure("FAILED_PRECONDITION", "CROSS_SHARD_BATCH"), {"committed": True}]
    db.put_many(dict.fromkeys(keys, "v"))
    first, *others = [[write.key for write in call.request.writes] for call in us.received["Commit"]]
    assert (first, sorted(others)) == (keys, sorted(children))


def test_writes_go_to_the_leader_and_follow_a_redirect(us, db):
    db.put("", "shard 0")
    db.put("hello", "shard 1")
    us.script["Put"] = [Failure("UNAVAILABLE", "NOT_LEADER", {"retry": "safe", "leader": us.addresses[0]}), {}]
    db.put("hello", "moved")
    assert [call.node for call in us.received["Put"]] == [1, 2, 2, 1]
    for call in us.received["Put"]:
        assert (call.metadata["x-tombolo-no-forward"], call.metadata["x-tombolo-founding-id"]) == ("1", "7")
    assert len(set(request_ids(us))) == 3


def test_every_attempt_has_the_same_request_id(us, connect, mode):
    us.script["Put"] = [UNKNOWN, BROKEN, SILENCE, Failure("CANCELLED"), {}]
    connect(mode, us.addresses, attempt_timeout=0.3).put("k", "v")
    assert len(request_ids(us)) >= 5
    assert len(set(request_ids(us))) == 1


@pytest.mark.parametrize(
    ("script", "kind"),
    [
        ([Failure("RESOURCE_EXHAUSTED", "DISK_FULL")], tombolo.UnavailableError),
        ([Failure("INTERNAL", "INTERNAL")], tombolo.OutcomeUnknownError),
        ([UNKNOWN, Failure("RESOURCE_EXHAUSTED", "DISK_FULL")], tombolo.OutcomeUnknownError),
        ([UNKNOWN, Failure("FAILED_PRECONDITION", "NOT_HOME")], tombolo.OutcomeUnknownError),
        ([UNKNOWN, Failure("UNAUTHENTICATED", "UNAUTHENTICATED")], tombolo.OutcomeUnknownError),
        ([UNKNOWN, Failure("INVALID_ARGUMENT", "TTL_INVALID")], tombolo.OutcomeUnknownError),
        ([UNKNOWN, Failure("NOT_FOUND", "NAMESPACE_NOT_FOUND")], tombolo.OutcomeUnknownError),
        ([UNKNOWN, Failure("FAILED_PRECONDITION", "TYPE_MISMATCH")], tombolo.TypeMismatchError),
        ([UNKNOWN, Failure("DEADLINE_EXCEEDED", "ACK_REGIONS_PENDING")], tombolo.ReplicationPendingError),
    ],
)
def test_the_error_tells_the_outcome_of_all_attempts(us, db, script, kind):
    us.script["Put"] = list(script)
    with pytest.raises(kind) as raised:
        db.put("k", "v")
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.reason, str(error), len(request_ids(us))) == (script[-1].reason, str(raised.value), len(script))
    if kind is tombolo.OutcomeUnknownError:
        assert error.request_id == request_ids(us)[0]


@pytest.mark.parametrize(
    ("code", "retry", "attempts", "is_unknown"),
    [
        ("UNAVAILABLE", "safe", 2, False),
        ("ABORTED", "safe", 2, False),
        ("RESOURCE_EXHAUSTED", "same_id", 2, True),
        ("FAILED_PRECONDITION", "same_id", 2, True),
        ("DEADLINE_EXCEEDED", "same_id", 1, True),
        ("UNAVAILABLE", "never", 1, True),
        ("ABORTED", "never", 1, False),
        ("UNAVAILABLE", "a later value", 2, True),
    ],
)
def test_the_server_decides_how_a_new_reason_is_retried(us, connect, code, retry, attempts, is_unknown):
    db = connect("sync", us.addresses[0], attempt_timeout=PATIENCE)
    script = [Failure(code, "NEW", {"retry": retry}), Failure("RESOURCE_EXHAUSTED", "DISK_FULL", {"retry": "never"})]
    us.script = {"Put": list(script), "DeleteNamespace": list(script)}
    for call in (lambda: db.put("k", "v"), lambda: db.delete_namespace("n")):
        with pytest.raises(tombolo.TomboloError) as raised:
            call()
        assert isinstance(raised.value, tombolo.OutcomeUnknownError) == is_unknown
    assert (len(us.received["Put"]), len(us.received["DeleteNamespace"])) == (attempts, 1 if is_unknown else attempts)


def test_an_unknown_outcome_is_never_called_safe(us, db):
    us.script["Put"] = [UNKNOWN, Failure("DEADLINE_EXCEEDED", "NEW", {"retry": "safe"})]
    with pytest.raises(tombolo.OutcomeUnknownError) as raised:
        db.put("k", "v")
    assert raised.value.metadata["retry"] == "same_id"


def test_a_repeat_that_is_refused_leaves_the_outcome_unknown(us, world):
    us.script["Commit"] = [Failure("INTERNAL", "INTERNAL"), Failure("RESOURCE_EXHAUSTED", "DISK_FULL")]
    with pytest.raises(tombolo.OutcomeUnknownError) as first:
        world.put_if_absent("k", "v")
    request_id = pickle.loads(pickle.dumps(first.value.request_id))
    with pytest.raises(tombolo.OutcomeUnknownError) as second:
        world.in_region("us").put_if_absent("k", "v", request_id=request_id)
    assert (second.value.request_id, second.value.metadata["repeat_in_region"]) == (request_id, "us")


@pytest.mark.parametrize("writes", [False, True])
def test_only_a_transaction_that_writes_has_an_unknown_outcome(us, connect, writes):
    def attempt(tx):
        tx.get_many(["{a}1", "{a}2"])
        if writes:
            tx.put("{a}1", "v")

    us.script["BatchGet"] = [{"results": [{"key": key, "context": b"c"} for key in (b"{a}1", b"{a}2")]}]
    us.script["Commit"] = [UNKNOWN, Failure("DEADLINE_EXCEEDED", "DEADLINE")]
    with pytest.raises(tombolo.OutcomeUnknownError if writes else tombolo.DeadlineExceededError):
        connect("sync", us.addresses[0], attempt_timeout=PATIENCE).transaction(attempt)
    first, second = request_ids(us, method="Commit")
    assert (first, len(us.received["BatchGet"])) == (second, 1)


def test_a_deletion_by_prefix_repeats_a_step_and_adds_up_the_steps(us, db):
    found = {"page_token": b"1", "next_key": b"k1"}
    us.script["DeletePrefix"] = [found, UNKNOWN, {"deleted": 2, "kept": 1, "page_token": b"2"}, {"deleted": 3}]
    assert db.delete_prefix("k") == tombolo.Deletion(5, 1)
    assert [call.request.page_token for call in us.received["DeletePrefix"]] == [b"", b"1", b"1", b"2"]


def test_a_lock_is_not_acquired_by_a_slow_confirmation(us, connect, mode):
    committed = {"committed": True, "results": [{"dot": {"incarnation": 1, "seq": 1}}]}
    us.script["Commit"] = [SILENCE, committed, SILENCE, committed, Failure("PERMISSION_DENIED", "PERMISSION_DENIED")]
    with pytest.raises(tombolo.AccessDeniedError):
        connect(mode, us.addresses, attempt_timeout=0.5).lock("l", ttl=1).acquire()


def test_a_write_without_a_connection_has_no_effect(us, db):
    db.get("k")
    us.stop()
    with pytest.raises(tombolo.UnavailableError):
        db.get("k", timeout=0.3)

    def is_known():
        with pytest.raises((tombolo.UnavailableError, tombolo.OutcomeUnknownError)) as raised:
            db.put("k", "v", timeout=0.3)
        return isinstance(raised.value, tombolo.UnavailableError)

    eventually(is_known)


def test_a_call_without_a_request_id_is_repeated_only_after_a_rejection(us, db):
    us.script["DeleteNamespace"] = [Failure("UNAVAILABLE", "NO_LEADER", {"retry": "safe"}), BROKEN, {}]
    with pytest.raises(tombolo.OutcomeUnknownError) as raised:
        db.delete_namespace("n")
    assert (raised.value.request_id, len(us.received["DeleteNamespace"])) == (None, 2)


def test_a_region_that_was_created_again_is_not_adopted(us, db):
    db.get("k")
    us.founding_id, us.script["Get"] = 8, [Failure("FAILED_PRECONDITION", "WRONG_REGION")] * 5 + [{}]
    db.get("k")
    assert {call.metadata["x-tombolo-founding-id"] for call in us.received["Get"]} == {"7"}


def test_a_scan_resumes_after_its_last_page(us, db):
    def page(keys, token):
        return {"results": [{"key": bytes([key])} for key in keys], "page_token": token}

    us.script["Scan"] = [[page(b"ab", b"1"), BROKEN], [page(b"c", b"2")], [page(b"de", b"3")]]
    assert b"".join(entry.key for entry in db.scan(limit=5)) == b"abcde"
    assert [(it.request.page_token, it.request.limit) for it in us.received["Scan"]] == [(b"", 5), (b"1", 3), (b"2", 2)]


def test_a_query_resumes_like_a_scan_and_stays_incomplete(us, db):
    first = {"results": [{"key": b"a"}], "page_token": b"1", "incomplete": True}
    us.script["Query"] = [[first, BROKEN], [{"results": [{"key": b"b"}]}]]
    hits = db.query("by", "open", limit=5, allow_incomplete=True)
    assert ([entry.key for entry in hits], hits.incomplete) == ([b"a", b"b"], True)
    sent = [(it.request.page_token, it.request.limit, it.request.equal[0].text) for it in us.received["Query"]]
    assert sent == [(b"", 5, "open"), (b"1", 4, "open")]


def test_an_index_that_is_not_ready_does_not_make_its_region_look_down(us, eu, connect, mode):
    us.script["Query"] = [[Failure("UNAVAILABLE", "INDEX_NOT_READY", {"retry": "safe"})]]
    db = connect(mode, regions={"us": us.addresses, "eu": eu.addresses})
    db.get("k")
    with pytest.raises(tombolo.UnavailableError, match="INDEX_NOT_READY"):
        db.query_page("by", timeout=1)
    assert "Query" not in eu.received


def test_a_query_names_the_index_as_the_cause_of_its_timeout(us, db):
    us.script["Query"] = [[Failure("UNAVAILABLE", "INDEX_NOT_READY", {"retry": "safe"})], [SILENCE]]
    db.get("k")
    with pytest.raises(tombolo.DeadlineExceededError, match="INDEX_NOT_READY"):
        db.query_page("by", timeout=1)


def test_a_watch_resumes_from_its_last_token_and_gives_up(us, db):
    def response(keys, token):
        return {"events": [{"change": {"key": bytes([key])}} for key in keys], "resume_token": token}

    fatal = Failure("NOT_FOUND", "NAMESPACE_NOT_FOUND")
    us.script["Watch"] = [[response(b"ab", b"1"), response(b"c", b""), BROKEN], [response(b"cd", b"2"), fatal]]
    with db.watch(snapshot=True) as watch:
        seen = [(next(watch).key, watch.token) for _ in range(5)]
        with pytest.raises(tombolo.NotFoundError):
            next(watch)
    assert seen == [(b"a", b""), (b"b", b"1"), (b"c", b"1"), (b"c", b"1"), (b"d", b"2")]
    assert [it.request.WhichOneof("start") for it in us.received["Watch"]] == ["snapshot", "resume_token"]
    us.script["Watch"] = [[{"events": [{"checkpoint": {}}]}, BROKEN]]
    with pytest.raises(tombolo.UnavailableError):
        db.watch(give_up_after=0.2).poll(PATIENCE)


def test_a_watch_whose_credentials_have_ended_connects_once_more(us, db):
    ended = Failure("UNAUTHENTICATED", "UNAUTHENTICATED")
    streams = [[{"events": [{"change": {"key": key}}], "resume_token": key}, ended] for key in (b"a", b"b")]
    us.script["Watch"] = [*streams, [Failure("UNAUTHENTICATED", "OF_THE_NEW_CONNECTION")]]
    with db.watch() as watch:
        assert [next(watch).key for _ in range(2)] == [b"a", b"b"]
        with pytest.raises(tombolo.AccessDeniedError) as raised:
            next(watch)
    assert raised.value.reason == "UNAUTHENTICATED"
    assert [it.request.resume_token for it in us.received["Watch"]] == [b"", b"a", b"b"]


def test_the_touch_of_a_document_checks_that_it_has_not_expired(us, db):
    us.namespace["rule"] = "RULE_JSON"
    us.script["Get"] = [{"versions": [{"dot": {"seq": 1}, "value": {"data": b"{}"}}], "context": b"seen"}]
    us.script["Commit"] = [{"committed": True, "results": [{"dot": {"seq": 2}}]}]
    assert db.touch("k", 60, force=True)
    checks = us.received["Commit"][0].request.checks
    assert [it.WhichOneof("condition") for it in checks] == ["present", "context_current"]


def test_a_session_continues_without_lost_writes(us, db):
    session, metadata = Session(b"old"), {"session_token": base64.b64encode(b"rest").decode()}
    us.script["Get"] = [Failure("FAILED_PRECONDITION", "SEEN_WRITES_LOST", it) for it in (metadata, {})]
    us.script["JoinSessions"] = [{"session_token": b"trimmed"}]
    for expected in (b"rest", b"trimmed"):
        with pytest.raises(tombolo.PreconditionError):
            db.with_session(session).get("k")
        assert session.token == expected
    assert us.received["Get"][0].request.consistency.WhichOneof("level") == "linearizable"


def test_keys_go_only_to_holders_and_follow_a_new_policy(us, eu, world):
    us.namespace["policy"] = eu.namespace["policy"] = {"regions": {"names": ["eu"]}}
    world.put("k", "v")
    assert "Put" not in us.received
    eu.namespace |= {"policy": {"regions": {"names": ["us"]}}, "policy_version": 2}
    eu.script["Put"] = [Failure("FAILED_PRECONDITION", "NOT_HOLDER", {"holders": "us"})]
    world.put("k", "v")
    world.put("k", "v")
    assert (len(eu.received["Put"]), len(us.received["Put"])) == (2, 2)


def test_a_slow_region_can_still_correct_a_policy_that_refuses_the_call(us, eu, world, monkeypatch):
    us.namespace["policy"] = eu.namespace["policy"] = {"regions": {"names": ["ap"]}}
    with pytest.raises(tombolo.PreconditionError):
        world.put("k", "v")
    us.namespace = eu.namespace = us.namespace | {"policy": {"regions": {"names": ["us"]}}, "policy_version": 2}
    # No reply is fast enough for an optional read.
    for flavor in ("_sync", "_async"):
        monkeypatch.setattr(f"tombolo.{flavor}.regions._WAIT_MAX", 0)
    world.put("k", "v")
    assert len(us.received["Put"]) == 1


def test_writes_follow_a_new_home(us, eu, world):
    us.namespace["policy"] = eu.namespace["policy"] = HOME_IN_US
    world.put("k", "v")
    us.namespace["policy"] = {**HOME_IN_US, "writes": {"homes": [{"region": "eu"}]}}
    us.script["Put"] = [Failure("FAILED_PRECONDITION", "NOT_HOME", {"home": "eu"})]
    world.put("k", "v")
    world.put("k", "v")
    assert (len(us.received["Put"]), len(eu.received["Put"])) == (2, 2)


def test_an_unknown_outcome_moves_with_its_request_id_and_stays_unknown(us, eu, world):
    us.script["Put"], eu.script["Put"] = [UNKNOWN, ISOLATED], [Failure("FAILED_PRECONDITION", "TYPE_MISMATCH")]
    with pytest.raises(tombolo.OutcomeUnknownError) as raised:
        world.put("k", "v")
    assert request_ids(us, eu) == [raised.value.request_id] * 3
    assert "repeat_in_region" not in raised.value.metadata


@pytest.mark.parametrize("rule", ["RULE_BOUNDED", "RULE_LWW"])
def test_bounded_counters_and_checks_move_only_after_a_rejection(us, eu, world, rule):
    us.namespace["rule"] = eu.namespace["rule"] = rule
    batch = Batch().check_absent("k") if rule == "RULE_LWW" else Batch().mutate("k", tombolo.Operations().incr(-1))
    us.script["Commit"] = [UNKNOWN, ISOLATED, ISOLATED, Failure("RESOURCE_EXHAUSTED", "DISK_FULL"), ISOLATED]
    with pytest.raises(tombolo.OutcomeUnknownError) as raised:
        world.commit(batch)
    assert (raised.value.metadata["repeat_in_region"], "Commit" in eu.received) == ("us", False)
    world.commit(batch)
    assert len(eu.received["Commit"]) == 1


def test_a_check_that_fails_after_a_move_may_have_seen_its_own_write(us, eu, world):
    us.namespace["policy"] = eu.namespace["policy"] = HOME_IN_US
    us.script["Commit"] = [UNKNOWN, ISOLATED]
    with pytest.raises(tombolo.OutcomeUnknownError, match="a check failed"):
        world.put_if_absent("k", "v")
    assert len(eu.received["Commit"]) == 1


def test_the_first_region_may_be_down_at_the_start(us, eu, world):
    us.stop()
    world.put("k", "v")
    assert len(eu.received["Put"]) == 1


def test_requests_carry_the_current_span(us, db, mode):
    span = trace.NonRecordingSpan(trace.SpanContext(0xAB, 0xCD, is_remote=False, trace_flags=trace.TraceFlags(1)))
    us.script["BatchGet"] = [{"results": [{"key": b"k"}]}]

    async def traced():
        with trace.use_span(span):
            return db.get_many(["k"]) if mode == "sync" else await db.target.get_many(["k"])

    run(traced())
    db.get("k")
    assert us.received["BatchGet"][0].metadata["traceparent"] == f"00-{0xAB:032x}-{0xCD:016x}-01"
    assert "traceparent" not in us.received["Get"][0].metadata


def test_a_key_that_a_batch_has_not_merged_is_read_alone(us, db):
    versions = [{"value": {"data": b"a"}}, {"value": {"data": b"b"}}]
    busy = {"reason": "MERGE_ERROR_REASON_UNAVAILABLE"}
    us.script["BatchGet"] = [{"results": [{"key": b"k", "versions": versions, "merge_error": busy}]}]
    us.script["Get"] = [{"versions": versions, "merged": {"value": {"data": b"ab"}}}]
    assert db.get_many(["k"]) == [b"ab"]


def test_a_change_of_a_policy_is_repeated_with_its_id_and_a_wait_names_the_cause(us, db):
    us.script["UpdateNamespace"] = [UNKNOWN, {"changed": True}]
    assert db.policy.update(default_ttl=60).changed
    first, second = request_ids(us, method="UpdateNamespace")
    assert first == second != (0, 0)
    us.script["GetNamespaceStatus"] = [{"regions": [{"region": "eu", "waits_for": ["a copy"]}]}]
    with pytest.raises(tombolo.DeadlineExceededError, match="in eu, for a copy"):
        db.policy.wait(0)
