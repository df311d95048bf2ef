"""Lets a test that is written for the blocking client drive the asyncio one."""

import inspect


class Blocking:
    """An object for asyncio whose methods, iterators and context managers block.

    The event loop of ``runner`` runs only during a call.
    """

    def __init__(self, target, runner):
        self._target, self._runner = target, runner

    def __getattr__(self, name):
        member = getattr(self._target, name)
        if not inspect.ismethod(member):
            return member
        return lambda *args, **options: self._call(member, *args, **options)

    def __enter__(self):
        return self._call(self._target.__aenter__)

    def __exit__(self, *error):
        return self._call(self._target.__aexit__, *error)

    def __iter__(self):
        return self._call(self._target.__aiter__)

    def __next__(self):
        try:
            return self._call(self._target.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def _call(self, method, *args, **options):
        async def call():
            result = method(*args, **options)
            return await result if inspect.isawaitable(result) else result

        result = self._runner.get_loop().run_until_complete(call())
        is_async = hasattr(result, "__aenter__") or hasattr(result, "__aiter__")
        return Blocking(result, self._runner) if is_async else result
