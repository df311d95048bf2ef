"""Gives a ``credential_process`` a time limit.

botocore waits for that process without limit, and all requests wait for a running refresh. Its
provider takes the function that starts the process as an argument. So two providers of the default
chain are replaced: that of the profile, and that of a role, whose source profile can name one.
"""

import subprocess
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import psutil
from botocore.credentials import (
    AssumeRoleProvider,
    CanonicalNameCredentialSourcer,
    ProcessProvider,
    ProfileProviderBuilder,
)
from botocore.exceptions import CredentialRetrievalError

TIMEOUT_S: Final = 30.0
"""Not shorter, because any faster process is fast enough to keep the folder's lock."""

_ROLE_SOURCES: Final = ("env", "container-role", "iam-role")
"""The providers that the setting ``credential_source`` can name."""


def limit_credential_process(session: Any, keeps_waiting: Callable[[], bool]) -> None:
    """Call ``keeps_waiting`` when a process has run for `TIMEOUT_S`, and kill it on False.

    The session then starts no further process: each waiting request would run it in turn.
    """
    has_given_up = False

    class Process(subprocess.Popen[bytes]):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            if has_given_up:
                raise _too_late()
            super().__init__(*arguments, **options)

        def communicate(self, *_: Any, **__: Any) -> tuple[bytes, bytes]:
            nonlocal has_given_up
            with self:
                try:
                    with suppress(subprocess.TimeoutExpired):
                        return super().communicate(timeout=TIMEOUT_S)
                    if keeps_waiting():
                        return super().communicate()
                    has_given_up = True
                    raise _too_late()
                finally:
                    if self.returncode is None:
                        _kill_with_descendants(self.pid)

    def process_provider(profile: str) -> Any:
        return ProcessProvider(profile, lambda: session.full_config, popen=Process)

    class SourceProfiles(ProfileProviderBuilder):  # type: ignore[misc]
        def providers(self, profile_name: str, **options: Any) -> list[Any]:
            defaults = super().providers(profile_name, **options)
            return _replaced(defaults, process_provider(profile_name))

    chain = session.get_component("credential_provider")
    profile = session.get_config_variable("profile") or "default"
    role_provider = AssumeRoleProvider(
        load_config=lambda: session.full_config,
        client_creator=session.create_client,
        cache={},
        profile_name=profile,
        credential_sourcer=CanonicalNameCredentialSourcer(
            [chain.get_provider(name) for name in _ROLE_SOURCES]
        ),
        profile_provider_builder=SourceProfiles(session, cache={}),
    )
    chain.providers = _replaced(chain.providers, process_provider(profile), role_provider)


def _replaced(providers: list[Any], *replacements: Any) -> list[Any]:
    by_method = {provider.METHOD: provider for provider in replacements}
    return [by_method.get(provider.METHOD, provider) for provider in providers]


def _too_late() -> Any:
    return CredentialRetrievalError(provider="credential_process", error_msg="it took too long")


def _kill_with_descendants(pid: int) -> None:
    # A process group would be simpler, but its processes could not ask for a code at the terminal.
    with suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.Error):
                process.kill()
