"""What a token allows, and what its owner learns about everything else."""

import json
import random
import time

import pytest
from msgspec.structs import replace

from kvstore.cluster.large_values import (
    PARTS,
    RESERVATIONS,
    State,
    Upload,
    encode,
    part_key,
    upload_id,
    upload_key,
)
from kvstore.cluster.old_forms import scan_within
from kvstore.cluster.operations import (
    ABSENT,
    Atomic,
    Check,
    Code,
    Delete,
    Done,
    Failed,
    Found,
    Get,
    Incr,
    Page,
    Put,
    Scan,
    Touch,
)
from kvstore.errors import BadRequest
from kvstore.security.access import EVERYTHING, Access, Gate, refusal, visible
from kvstore.security.audit import REFUSALS_MAX, AuditLog
from kvstore.security.guard import THROTTLE_AFTER_FAILURES, Guard, Refusal
from kvstore.security.tokens import (
    TokenList,
    create_token,
    decode_tokens,
    encode_tokens,
    revoke_token,
)
from kvstore.wire.protocol import Request, Response

READER = Access("reader", read=(b"a:",))
WRITER = Access("writer", write=(b"a:",))
BOTH = Access("both", read=(b"a:",), write=(b"a:",))
VALUE = b"\x01"


@pytest.mark.parametrize(
    ("op", "allowed"),
    [
        (Get(b"a:1"), "reader both"),
        (Put(b"a:1", VALUE), "writer both"),
        (Delete(b"a:1"), "writer both"),
        (Touch(b"a:1", 5), "writer both"),
        (Incr(b"a:1", 1), "both"),
        (Atomic([Put(b"a:1", VALUE), Delete(b"a:2")]), "writer both"),
        (Atomic([Put(b"a:1", VALUE), Delete(b"b:2")]), ""),
        (Atomic([Put(b"a:1", VALUE), Check(b"a:2", b"")]), "both"),
        (Atomic([Put(b"a:1", VALUE), Check(b"b:2", b"")]), ""),
        (Get(b"b:1"), ""),
        (Get(b"a"), ""),
        (Put(b"b:1", VALUE), ""),
        (Scan(0, b"a:", b"", 10, True), "reader both"),
        (Scan(0, b"", b"", 10, True), "reader both"),
        (Scan(0, b"b:", b"", 10, True), ""),
    ],
    ids=str,
)
def test_operations_need_their_permission(op, allowed):
    assert refusal(EVERYTHING, op) is None
    for access in (READER, WRITER, BOTH):
        refused = refusal(access, op)
        assert (refused is None) == (access.name in allowed.split())
        assert refused is None or refused.code is Code.FORBIDDEN


@pytest.mark.parametrize(("count", "end"), [(8, "'07:'"), (20, "'19:'"), (23, "'19:' and 3 more")])
def test_a_refusal_lists_all_prefixes_or_counts_the_rest(count, end):
    access = Access("app", read=tuple(b"%02d:" % number for number in range(count)))
    assert refusal(access, Get(b"other")).detail.endswith(end)


def test_a_gate_refuses_the_operations_that_it_leaves_out():
    ops = [Get(b"a:1"), Put(b"a:1", VALUE), Get(b"b:1")]
    gate = Gate(READER, Request(7, 1, 5, False, 100, 0, ops, []))
    assert gate.admitted.ops == [Get(b"a:1")]
    assert len(gate.refusals) == 2
    answer = gate.answer(Response(7, [Found(b"record")], {}))
    assert answer.results[0] == Found(b"record")
    assert [type(result) for result in answer.results] == [Found, Failed, Failed]


def test_operations_keep_their_numbers():
    ops = [Put(b"b:1", VALUE), Put(b"a:1", VALUE), Put(b"a:2", VALUE)]
    gate = Gate(WRITER, Request(7, 1, 5, False, 100, 0, ops, [b"x", b"y", b"z"], [4, 6, 8]))
    assert gate.admitted.offsets == [6, 8]
    assert gate.admitted.seen == [b"y", b"z"]
    assert gate.answer(Response(7, [Done(b"1"), Done(b"2")], {})).results[1:] == [
        Done(b"1"),
        Done(b"2"),
    ]


def _page(keys, scan):
    """A plain twin of a slot's page."""
    begin, stop = scan.bounds()
    found = [key for key in keys if key.startswith(scan.prefix) and begin <= key < (stop or b"z")]
    some = sorted(found, reverse=scan.reverse)[: scan.keys_max]
    return Page(some, some if scan.values else [], len(found) > len(some))


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(("start", "stop"), [(b"", b""), (b"ab", b"cb")])
def test_a_scan_shows_all_that_is_visible_and_nothing_else(start, stop, reverse):
    rng = random.Random(7)
    letters = [b"a", b"b", b"c"]
    for _ in range(300):
        keys = {b"".join(rng.choices(letters, k=rng.randint(1, 4))) for _ in range(30)}
        prefixes = {b"".join(rng.choices(letters, k=rng.randint(1, 2))) for _ in range(3)}
        asked = b"".join(rng.choices(letters, k=rng.randint(0, 2)))
        tokens, _ = create_token(TokenList(), "t", read=prefixes, now_s=1)
        access = Access("t", read=tokens.tokens[0].read)
        seen, after, more = [], b"", bool(visible(access, asked))
        while more:
            scan = scan_within(Scan(0, asked, after, rng.randint(1, 5), True), start, stop, reverse)
            gate = Gate(access, Request(1, 1, 1, False, 100, 0, [scan], []))
            pages = [_page(keys, part) for part in gate.admitted.ops]
            (page,) = gate.answer(Response(1, pages, {})).results
            assert len(page.keys) <= scan.keys_max
            assert page.records == page.keys
            seen += page.keys
            more = page.more
            after = page.keys[-1] if page.keys else after
        allowed = [key for key in keys if key.startswith(asked) and key.startswith(tuple(prefixes))]
        assert seen == sorted((k for k in allowed if start <= k < (stop or b"z")), reverse=reverse)


def test_tokens_are_kept_without_their_secrets():
    tokens, text = create_token(TokenList(), "ci", read=[b"a:"], now_s=1)
    data = encode_tokens(tokens)
    assert text.partition(".")[2].encode() not in data
    assert decode_tokens(data) == tokens
    assert decode_tokens(encode_tokens(revoke_token(tokens, "ci"))) == TokenList()


def test_tokens_that_make_no_sense():
    tokens, _ = create_token(TokenList(), "ci", admin=True, now_s=1)
    for name, options, why in (
        ("ci", {"admin": True}, "already"),
        ("other", {}, "allows nothing"),
        ("a b", {"admin": True}, "without spaces"),
        ("late", {"admin": True, "expires": 1}, "expired already"),
    ):
        with pytest.raises(BadRequest, match=why):
            create_token(tokens, name, now_s=5, **options)
    with pytest.raises(BadRequest, match="there are: ci"):
        revoke_token(tokens, "cd")


class Time:
    now = 1_000.0

    def __call__(self):
        return self.now


def test_a_guard_knows_its_callers(tmp_path):
    time = Time()
    log = tmp_path / "audit.log"
    audit = AuditLog(log, "n1")
    guard = Guard(is_open=False, audit=audit, unix_s=time)
    tokens, text = create_token(TokenList(), "ci", read=[b"a:"], expires=2_000, now_s=1_000)
    assert isinstance(guard.admit(text, "", "1.2.3.4"), Refusal)
    guard.learn(tokens)
    access = guard.admit(text, "", "1.2.3.4")
    assert (access.name, access.read, access.admin) == ("ci", (b"a:",), False)
    assert guard.still_admits(access)
    assert guard.admit("", "kvstore-node", "1.2.3.4").admin
    assert isinstance(guard.admit("", "somebody", "1.2.3.4"), Refusal)
    time.now = 2_000.0
    assert not guard.still_admits(access)
    assert isinstance(guard.admit(text, "", "1.2.3.4"), Refusal)
    audit.close()
    assert text.partition(".")[2] not in log.read_text()
    assert '"event":"refused"' in log.read_text()


def test_wrong_tokens_make_an_address_wait():
    time = Time()
    guard = Guard(is_open=False, audit=AuditLog(None), unix_s=time)
    tokens, text = create_token(TokenList(), "ci", read=[b""], now_s=1)
    guard.learn(tokens)
    for _ in range(THROTTLE_AFTER_FAILURES + 1):
        assert guard.admit(text + "x", "", "1.2.3.4").retry_after_s == 0
    assert guard.admit(text + "x", "", "1.2.3.4").retry_after_s > 0
    assert guard.admit(text + "x", "", "1.2.3.5").retry_after_s == 0
    assert isinstance(guard.admit(text, "", "1.2.3.4"), Access), "others may share the address"
    for _ in range(2_000):
        time.now += 100
        assert guard.admit(text + "x", "", "1.2.3.4").retry_after_s == 0


def test_parts_of_large_values_are_written_once():
    part = Put(part_key(b"{1f}a0-7", 0), VALUE)
    assert refusal(BOTH, part) is None
    assert refusal(BOTH, Atomic([part])).code is Code.FORBIDDEN
    assert refusal(BOTH, Put(PARTS + b"junk", VALUE)).code is Code.FORBIDDEN
    gate = Gate(BOTH, Request(1, 1, 1, False, 100, 0, [part], []))
    assert gate.admitted.ops[0].expect == ABSENT


def test_only_a_token_for_all_keys_may_reserve_disk_space():
    """Regression: a token for one prefix could keep all other callers from uploading."""
    assert refusal(Access("all", write=(b"",)), Put(RESERVATIONS, VALUE)) is None
    assert refusal(BOTH, Put(RESERVATIONS, VALUE)) is not None
    assert refusal(Access("reader", read=(b"a:",)), Put(RESERVATIONS, VALUE)) is not None


def test_a_token_for_reading_cannot_remove_a_large_value():
    """Its upload record would be garbage if it named another key (`cluster.large_values`)."""
    upload = upload_id(b"b:model", 1, 16, b"1-1")
    foreign = Put(upload_key(upload), encode(Upload(b"a:mine", State.OPEN)), expect=bytes(20))
    assert refusal(BOTH, foreign) is not None
    own = upload_id(b"a:mine", 1, 16, b"1-1")
    assert refusal(BOTH, replace(foreign, key=upload_key(own))) is None
    assert refusal(BOTH, Delete(upload_key(own))) is not None


def test_only_its_owner_may_read_the_audit_log(tmp_path):
    """An administrator may open the files that logrotate makes to a group, but not to everybody."""
    file = tmp_path / "audit"
    for mode, kept in ((None, 0o600), (0o644, 0o600), (0o640, 0o640)):
        if mode is not None:
            file.chmod(mode)
        audit = AuditLog(file)
        audit.write("refused", by="someone")
        audit.close()
        assert file.stat().st_mode & 0o777 == kept
    assert len(file.read_text().splitlines()) == 3


def lines_of(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_refused_callers_do_not_fill_the_audit_log(tmp_path):
    audit = AuditLog(tmp_path / "audit", "n1")
    for number in range(1_000):
        audit.write("refused", by=f"1.2.3.4:{number}", why="no token")
    audit.write("topology", by="ci", change="Leave")
    for number in range(1_000):
        audit.write("refused", by=f"1.3.{number}.4", why="no token")
    audit.close()
    first, change, *others, last = lines_of(tmp_path / "audit")
    assert (first["by"], change["refusals_missing"]) == ("1.2.3.4:0", 999)
    assert len(others) == REFUSALS_MAX - 1
    assert last["refusals_missing"] == 1_000 - len(others)


def test_the_audit_log_names_the_tokens_that_somebody_makes_and_revokes(tmp_path):
    audit = AuditLog(tmp_path / "audit", "n1")
    guard = Guard(is_open=False, audit=audit, unix_s=time.time)
    old, text = create_token(TokenList(), "old", admin=True, now_s=1)
    guard.note_change(encode_tokens(old), by="kvstore-admin")
    guard.learn(old)
    new, _ = create_token(revoke_token(old, "old"), "new", admin=True, now_s=1)
    guard.note_change(encode_tokens(new), by="old")
    assert isinstance(guard.admit(text + "x", "", "1.2.3.4"), Refusal)
    audit.close()
    first, second, refused = lines_of(tmp_path / "audit")
    assert (first["by"], first["made"], first["revoked"]) == ("kvstore-admin", "old", "")
    assert (second["by"], second["made"], second["revoked"]) == ("old", "new", "old")
    assert refused["token"] == "old"
