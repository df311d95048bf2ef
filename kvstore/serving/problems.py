"""Errors as clients of OpenAI's interface expect them."""

from __future__ import annotations

import math
from http import HTTPStatus
from typing import Any, Final

_TYPES: Final = {
    HTTPStatus.UNAUTHORIZED: "authentication_error",
    HTTPStatus.FORBIDDEN: "permission_error",
    HTTPStatus.TOO_MANY_REQUESTS: "rate_limit_error",
}


class Problem(Exception):
    """A request that gets no answer.

    Args:
        status: The HTTP status. Clients try again after 429 and after 500 and higher.
        message: What happened, and what to do about it.
        code: A word for programs, such as "model_not_found".
        param: The field of the request that is wrong.
        retry_after_s: After how many seconds a new attempt makes sense.
    """

    def __init__(
        self,
        status: HTTPStatus,
        message: str,
        code: str | None = None,
        *,
        param: str | None = None,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.param = param
        self.retry_after_s = retry_after_s

    @property
    def body(self) -> dict[str, Any]:
        """The error as JSON."""
        is_ours = self.status >= HTTPStatus.INTERNAL_SERVER_ERROR
        kind = _TYPES.get(self.status, "server_error" if is_ours else "invalid_request_error")
        error = {"message": str(self), "type": kind, "param": self.param, "code": self.code}
        return {"error": error}

    @property
    def named_body(self) -> dict[str, Any]:
        """The error for endpoints with named events: Anthropic's messages, and responses."""
        about = {"message": str(self), "param": self.param, "code": self.code}
        return {"type": "error", **about, **self.body}

    @property
    def headers(self) -> dict[str, str]:
        """The headers that tell a client when to try again."""
        if self.retry_after_s is None:
            return {}
        return {"Retry-After": str(max(1, math.ceil(self.retry_after_s)))}
