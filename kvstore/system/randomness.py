"""Random numbers that come from the kernel at each call, without releasing the GIL.

Processes that resume from one memory snapshot share every counter and every seeded generator. Only
the kernel gives them different numbers. `os.urandom` asks the kernel, but releases the GIL, and
beside a thread that computes it takes a switch interval (5 ms) to get the GIL back. So the C
library's ``getentropy`` is called directly where it exists.
"""

import os

try:
    import ctypes

    _getentropy = ctypes.PyDLL(None).getentropy  # unlike `CDLL`, it keeps the GIL
except ImportError, OSError, TypeError, AttributeError:  # Windows, or a Python without ctypes
    _has_getentropy = False
else:
    _has_getentropy = True


def random_bits(count: int, /) -> int:
    """Return an integer of `count` fresh random bits. `count` is at most 64."""
    if _has_getentropy:
        word = ctypes.c_uint64()
        if _getentropy(ctypes.byref(word), ctypes.c_size_t(8)) == 0:
            return word.value >> (64 - count)
    return int.from_bytes(os.urandom(8)) >> (64 - count)
