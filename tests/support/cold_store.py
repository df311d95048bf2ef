"""Makes the reads of a store count as waits for the disk, without taking any time."""


def make_cold(store, wait_us=1_000):
    """Let each key that is read, and each range, advance `Store.waited_us` by this much."""
    total_us = 0

    def slowed(read, waits=lambda _: 1):
        def slow(first, *others, **options):
            nonlocal total_us
            total_us += wait_us * waits(first)
            return read(first, *others, **options)

        return slow

    reader = store.reader
    store.reader = lambda reverse: slowed(reader(reverse))
    store.read = slowed(store.read)
    store.read_many = slowed(store.read_many, len)
    store.scan = slowed(store.scan)
    store.waited_us = lambda: total_us
