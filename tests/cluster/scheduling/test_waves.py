"""When the next wave of moves may begin."""

from kvstore.cluster.scheduling.waves import UNIT_MS_MAX, Waves


def test_time_spent_waiting_for_the_throttle_counts_as_rest() -> None:
    waves = Waves()
    waves.slow_down(1 << 40)
    assert waves.begin(1_000)
    for _ in range(10):
        waves.count_move(copies=1)
    for now_ms in range(1_000, 1_500, 50):
        waves.pass_time(now_ms, throttled=1_000 < now_ms < 1_450, moving=True)
    assert waves.begin(1_500), "it worked for 100 ms and waited for 400"
    assert waves.unit_ms == (100 + 400) / 20
    assert not waves.begin(1_600), "it worked for 100 ms"
    assert not waves.begin(1_950)
    assert waves.begin(2_000)


def test_a_wave_of_slots_that_lack_a_copy_begins_without_a_rest() -> None:
    waves = Waves()
    waves.slow_down(1 << 40)
    assert waves.begin(1_000)
    waves.count_move(copies=1)
    assert not waves.begin(1_100)
    assert waves.begin(1_101, urgent=True)


def test_one_unreachable_node_does_not_spoil_the_average() -> None:
    waves = Waves()
    assert waves.begin(1_000)
    waves.count_move(copies=1)
    assert waves.begin(61_000)
    assert waves.unit_ms == UNIT_MS_MAX
    for now_ms in range(62_000, 72_000, 500):
        assert waves.begin(now_ms)
        for _ in range(10):
            waves.count_move(copies=1)
    assert waves.unit_ms < UNIT_MS_MAX


def test_time_between_two_moves_is_not_measured() -> None:
    waves = Waves()
    assert waves.begin(1_000)
    waves.count_move(copies=1)
    waves.pass_time(1_100, throttled=False, moving=False)
    assert waves.begin(90_000)
    assert waves.unit_ms is None
