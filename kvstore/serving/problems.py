"""Error responses in the formats of OpenAI's and Anthropic's APIs."""

import math
from http import HTTPStatus
from typing import Any, Final

_TYPES: Final = {
    HTTPStatus.UNAUTHORIZED: "authentication_error",
    HTTPStatus.FORBIDDEN: "permission_error",
    HTTPStatus.TOO_MANY_REQUESTS: "rate_limit_error",
}


class Problem(Exception):
    """An error that the gateway reports to its client.

    Args:
        status: The HTTP status. Clients retry after 429 and after 5xx.
        message: What happened, and what to do about it.
        code: A machine-readable code, such as "model_not_found".
        param: The field of the request that is wrong.
        retry_after_s: Seconds that the client should wait before it retries.

    Attributes:
        sequence_number: The number of the error event, if it ends a stream of ``/v1/responses``.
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
        self.sequence_number = 0

    @property
    def body(self) -> dict[str, Any]:
        """The JSON body of the error response, in OpenAI's format."""
        is_server_error = self.status >= HTTPStatus.INTERNAL_SERVER_ERROR
        default = "server_error" if is_server_error else "invalid_request_error"
        kind = _TYPES.get(self.status, default)
        error = {"message": str(self), "type": kind, "param": self.param, "code": self.code}
        return {"error": error}

    @property
    def named_body(self) -> dict[str, Any]:
        """The JSON error body for the ``/v1/messages`` API and for ``/v1/responses`` streams.

        It is OpenAI's error body with four more top-level fields: ``"type": "error"``, which names
        the kind of object, and copies of the error's ``message``, ``param`` and ``code``.
        """
        about = {"message": str(self), "param": self.param, "code": self.code}
        return {"type": "error", **about, **self.body}

    @property
    def headers(self) -> dict[str, str]:
        """The headers that tell a client when to try again."""
        if self.retry_after_s is None:
            return {}
        return {"Retry-After": str(max(1, math.ceil(self.retry_after_s)))}
