"""Rule 50: the time that a node takes from the clocks of all machines."""

from random import Random

import pytest

from kvstore.cluster.clock_vote import ROUND_TRIP_MS_MAX, ClockVote

EPOCH_MS = 1_700_000_000_000
DAY_MS = 86_400_000


class Voter:
    """Node 0 of a cluster. Each letter of ``machines`` is a node; errors are in milliseconds."""

    def __init__(self, machines, own_error=0):
        self.now = 1
        self.errors = [own_error] + [0] * (len(machines) - 1)
        self.vote = ClockVote(0)
        self.vote.set_members(dict(enumerate(machines)), self.now, self.clock(0))
        self.vote.restart(self.now, self.clock(0))

    def clock(self, node):
        return EPOCH_MS + self.now + self.errors[node]

    def hear(self, *nodes, delay=0):
        self.vote.read(self.now, self.clock(0))
        for node in nodes:
            asked, told = self.now, self.clock(node)
            self.now += delay
            self.vote.note(node, told, asked, self.now, self.clock(0))

    @property
    def error(self):
        """The error of the time for expiry; None if nothing expires."""
        expiry, _, _ = self.vote.read(self.now, self.clock(0))
        return expiry - EPOCH_MS - self.now if expiry else None

    @property
    def ttl_error(self):
        """The error of a new deadline; None if such a write has to wait."""
        _, start, must_wait = self.vote.read(self.now, self.clock(0))
        return None if must_wait else start - EPOCH_MS - self.now


@pytest.mark.parametrize("error", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("wrong", [0, 1])
def test_a_jump_stops_expiry_until_the_others_have_outvoted_it(wrong, error):
    node = Voter("abc")
    node.hear(1, 2)
    node.errors[wrong] = error
    node.hear(1)
    assert (node.error, node.ttl_error) == (None, None)
    node.hear(2)
    assert (node.error, node.ttl_error) == (0, 0)


def test_a_starting_node_waits_for_a_majority():
    node = Voter("abcde")
    node.hear(1)
    assert node.error is None
    node.hear(2)
    assert node.error == 0


@pytest.mark.parametrize("errors", [(60_000, 0), (0, 60_000), (-6_000, 0), (0, -6_000)])
def test_two_clocks_that_disagree_expire_nothing_and_count_from_the_later(errors):
    node = Voter("ab")
    node.errors[:] = errors
    node.hear(1)
    assert (node.error, node.ttl_error) == (None, max(errors))


@pytest.mark.parametrize("error", [60_001, DAY_MS, -DAY_MS])
@pytest.mark.parametrize("wrong", [0, 1])
@pytest.mark.parametrize("machines", ["ab", "abc", "aaa", "abcde"])
def test_two_clocks_that_are_far_apart_give_no_deadline_until_they_agree(machines, wrong, error):
    node = Voter(machines)
    node.errors[wrong] = error
    node.hear(1)
    node.now += ROUND_TRIP_MS_MAX
    assert (node.error, node.ttl_error) == (None, None)
    behind, ahead = (1 - wrong, wrong) if error > 0 else (wrong, 1 - wrong)
    assert node.vote.conflict == (behind, ahead, abs(error))
    node.errors[wrong] = 0
    node.hear(1)
    node.now += ROUND_TRIP_MS_MAX
    assert (node.ttl_error, node.vote.conflict) == (0, None)


@pytest.mark.parametrize("error", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("wrong", [0, 1])
def test_three_clocks_outvote_a_wrong_one_for_deadlines_although_they_are_a_minority(wrong, error):
    node = Voter("abcdefg")
    node.errors[wrong] = error
    node.hear(1, 2)
    node.now += ROUND_TRIP_MS_MAX
    assert (node.error, node.ttl_error) == (None, 0)


def test_a_majority_overrules_a_last_known_time_that_was_ahead():
    node = Voter("ab")
    node.errors[:] = DAY_MS, DAY_MS
    node.hear(1)
    node.errors[:] = 0, 10_000
    node.hear(1)
    assert (node.error, node.ttl_error) == (None, 10_000)


@pytest.mark.parametrize(
    ("error", "ttl_error"), [(-30_000, 0), (30_000, 30_000), (-DAY_MS, None), (DAY_MS, None)]
)
def test_a_node_that_is_cut_off_compares_its_clock_with_the_last_known_time(error, ttl_error):
    node = Voter("abc")
    node.hear(1, 2)
    node.errors[0] = error
    assert node.ttl_error is None
    node.now += ROUND_TRIP_MS_MAX
    assert (node.error, node.ttl_error) == (None, ttl_error)


def test_a_node_that_starts_alone_counts_from_its_own_clock():
    node = Voter("abc")
    node.now += ROUND_TRIP_MS_MAX
    assert (node.error, node.ttl_error) == (None, 0)


def test_the_nodes_of_one_machine_share_a_vote():
    node = Voter("aaabc", own_error=DAY_MS)
    node.errors[1:3] = DAY_MS, DAY_MS
    node.hear(1, 2)
    assert node.error is None
    node.hear(3, 4)
    assert node.error == 0


def test_a_near_clock_is_used_as_it_is():
    node = Voter("abc", own_error=1_500)
    node.hear(1, 2)
    assert (node.error, node.ttl_error) == (1_500, 1_500)


def test_answers_that_waited_while_the_node_was_frozen_do_not_count():
    node = Voter("abc")
    node.hear(1, 2, delay=60_000)
    assert node.error is None
    node.hear(1, 2)
    node.hear(1, 2, delay=60_000)
    assert (node.error, node.ttl_error) == (0, 0)


def test_an_answer_to_a_question_from_before_a_reboot_does_not_count():
    node = Voter("ab")
    node.vote.note(1, node.clock(1), node.now + 8_000, node.now, node.clock(0))
    assert node.error is None


def test_a_wrong_clock_does_not_win_when_the_only_other_reading_goes():
    node = Voter("abc", own_error=DAY_MS)
    node.hear(1)
    node.vote.set_members({0: "a", 2: "c"}, node.now, node.clock(0))
    assert node.error is None


def test_readings_from_before_a_pause_of_both_clocks_do_not_outvote_a_new_one():
    node = Voter("abc")
    node.hear(1, 2)
    node.errors[1] = DAY_MS  # the true time: this machine has missed a day, and node 2 is down
    node.vote.note(1, node.clock(1), None, node.now, node.clock(0))
    assert node.ttl_error is None
    node.hear(1)
    node.now += ROUND_TRIP_MS_MAX
    assert (node.error, node.ttl_error) == (None, None)


def test_machines_that_join_and_never_answer_do_not_stop_expiry():
    node = Voter("a")
    node.vote.set_members(dict(enumerate("abc")), node.now, node.clock(0))
    assert node.error == 0


@pytest.mark.parametrize("machines", ["ab", "abc", "aaa", "abcd", "aabbc"])
def test_one_wrong_clock_makes_no_key_expire_5_s_early_or_get_a_far_deadline(machines):
    rng = Random(machines)
    for wrong in (0, len(machines) - 1):
        node = Voter(machines)
        node.hear(*range(1, len(machines)))
        ahead, behind = [0], [0]
        for _ in range(500):
            node.now += rng.choice((1, 100, 3_000))
            if rng.random() < 0.2:
                node.errors[wrong] = rng.choice((900, 2_500, 6_000, DAY_MS)) * rng.uniform(-1, 1)
            node.hear(rng.randrange(1, len(machines)), delay=rng.choice((0, 500, 10_000)))
            ahead.append(node.error or 0)
            behind.append(node.ttl_error or 0)
        assert max(ahead) - min(behind) <= 5_000
        assert max(behind) <= 65_000


@pytest.mark.parametrize("unix_ms", [None, EPOCH_MS + DAY_MS])
def test_a_message_that_names_this_node_as_its_sender_changes_nothing(unix_ms):
    """The fuzzer found that it removed the node's own reading."""
    voter = Voter("abc")
    voter.hear(1, 2)
    voter.vote.note(0, unix_ms, voter.now, voter.now, voter.clock(0))
    assert voter.error == 0
