"""Human-readable formatting of counts, sizes and durations."""


def counted(count: int, singular: str, plural: str = "", *, commas: bool = True) -> str:
    """Format a count with the words that must agree with it. The default plural adds an "s".

    >>> counted(0, "key"), counted(1, "key"), counted(4_096, "key")
    ('0 keys', '1 key', '4,096 keys')
    >>> [counted(count, "copy is", "copies are", commas=False) for count in (1, 4_096)]
    ['1 copy is', '4096 copies are']
    """
    if count == 1:
        return f"1 {singular}"
    number = f"{count:,}" if commas else str(count)
    return f"{number} {plural or singular + 's'}"


def human_bytes(count: float) -> str:
    """Format a number of bytes without a space, so that a table cell stays one word.

    >>> human_bytes(1536), human_bytes(12)
    ('1.5KiB', '12B')
    """
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f}B" if unit == "B" else f"{count:.1f}{unit}"
        count /= 1024
    return f"{count:.1f}TiB"


def human_time(ms: int) -> str:
    """Format a duration in its two largest units.

    >>> human_time(5_000), human_time(7_384_000), human_time(90_000_000)
    ('5s', '2h3m', '1d1h')
    """
    seconds = abs(ms) // 1_000
    if seconds < 60:
        return f"{seconds}s"
    minutes, seconds = divmod(seconds, 60)
    if minutes < 60:
        return f"{minutes}m{seconds}s"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours}h{minutes}m"
    return f"{hours // 24}d{hours % 24}h"
