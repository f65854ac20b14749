#!/usr/bin/env python3
"""hub.py DIR PORT: a model hub for the lab, which has no route out. Every repository has the files of DIR; `gated` in its name
needs the token `secret`. It prints the path and the length of each body of a file."""
import hashlib, json, os, pathlib, re, sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

COMMIT = "c" * 40
root = pathlib.Path(sys.argv[1])
files = {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file() and ".cache" not in path.parts}

def entry(path: str, data: bytes) -> dict[str, object]:
    lfs = {"lfs": {"oid": hashlib.sha256(data).hexdigest(), "size": len(data), "pointerSize": 132}} if len(data) > 1 << 20 else {}
    return {"type": "file", "path": path, "size": len(data), "oid": hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest(), **lfs}

tree = {path: entry(path, data) for path, data in files.items()}

class Hub(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def send(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), "X-Repo-Commit": COMMIT, **headers}.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    def count(self, path: str, body: bytes) -> None:
        if self.command == "GET":
            # In one write: `print` mixes the words of several threads.
            os.write(sys.stdout.fileno(), f"{path} {len(body)}\n".encode())

    def do_GET(self) -> None:
        path = self.path.partition(f"/resolve/{COMMIT}/")[2]
        if not any(name in self.path for name in ("gated", "/all-MiniLM-L6-v2/", "/example/model/")):
            self.send(404)
        elif self.path.startswith("/api/"):
            info = {"id": "/".join(self.path.split("/")[3:5]), "sha": COMMIT, "siblings": [{"rfilename": name} for name in files]}
            self.send(200, json.dumps(list(tree.values()) if "/tree/" in self.path else info).encode())
        elif "gated" in self.path and self.headers["Authorization"] != "Bearer secret":
            self.send(401, X_Error_Code="GatedRepo")
        elif asked := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers["Range"] or ""):
            start, part = int(asked[1]), files[path][int(asked[1]) : int(asked[2]) + 1]
            self.count(path, part)
            self.send(206, part, Content_Range=f"bytes {start}-{start + len(part) - 1}/{len(files[path])}")
        else:
            self.count(path, files[path])
            self.send(200, files[path], ETag='"%s"' % tree[path].get("lfs", tree[path])["oid"])

    do_HEAD = do_GET

ThreadingHTTPServer(("", int(sys.argv[2])), Hub).serve_forever()
