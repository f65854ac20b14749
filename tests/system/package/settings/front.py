"""A site mirror in front of the machine's registry. `GET /report/N` says how it was asked, and expects N downloads at once next time."""

import http.client
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORTS = (5101, 5102)
PATIENCE_SECONDS = 20
# Layers are held for this much longer, in which a client without a limit would ask for more.
EXCESS_SECONDS = 0.3
SMALLEST_LAYER = 1 << 15


@dataclass
class Round:
    expected: int = 0
    waiting: int = 0
    peak: int = 0
    has_parts: bool = False
    hosts: set[str] = field(default_factory=set)


changed = threading.Condition()
current = Round()


def hold_layer() -> None:
    with changed:
        current.waiting += 1
        current.peak = max(current.peak, current.waiting)
        changed.notify_all()
        changed.wait_for(lambda: current.peak >= current.expected, PATIENCE_SECONDS)
        changed.wait_for(lambda: current.peak > current.expected, EXCESS_SECONDS)
        current.waiting -= 1


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        global current
        if self.path.startswith("/report/"):
            report = f"hosts: {' '.join(sorted(current.hosts))}\nat once: {current.peak}\nin parts: {current.has_parts}\n"
            current = Round(int(self.path.rsplit("/")[-1]))
            return self.answer(200, [], report.encode())
        current.hosts.add(f"{self.headers['Host']}/{self.headers.get('X-Site', '-')}")
        current.has_parts |= not self.headers.get("Range", "bytes=0-").startswith("bytes=0-")
        registry = http.client.HTTPConnection("127.0.0.1:5000")
        registry.request(self.command, self.path, headers=dict(self.headers))
        response = registry.getresponse()
        body = response.read()
        if self.path.startswith("/v2/many/blobs/") and len(body) >= SMALLEST_LAYER:
            hold_layer()
        self.answer(response.status, response.getheaders(), body)

    do_HEAD = do_GET

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer.request_queue_size = 64
servers = [threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever) for port in PORTS]
for server in servers:
    server.start()
for server in servers:
    server.join()
