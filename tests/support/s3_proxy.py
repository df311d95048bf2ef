"""A reverse proxy in front of a real S3 server, which imitates faults and other servers."""

import threading
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple


class Request(NamedTuple):
    method: str
    path: str
    body: bytes
    headers: dict


class Response(NamedTuple):
    status: int
    body: bytes
    headers: tuple = ()


def s3_error(status, code):
    return Response(status, f"<Error><Code>{code}</Code><Message/></Error>".encode())


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(self.command, self.path, body, dict(self.headers))
        self.server.requests.append(request)
        response = self.server.intercept(request) or self.server.forward(request)
        self.send_response_only(response.status)
        headers = {"content-length": len(response.body)}
        headers |= {name.lower(): value for name, value in response.headers}
        headers.pop("transfer-encoding", None)
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve  # noqa: N815


class Proxy(ThreadingHTTPServer):
    """Forwards each request for which `intercept` returns no response."""

    request_queue_size = 64

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), _Handler)
        self._target_port = port
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.requests = []
        self.intercept = lambda request: None

    def forward(self, request):
        with closing(HTTPConnection("127.0.0.1", self._target_port)) as connection:
            connection.request(*request)
            response = connection.getresponse()
            return Response(response.status, response.read(), tuple(response.getheaders()))


@contextmanager
def running_proxy(server):
    with Proxy(server.port) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
