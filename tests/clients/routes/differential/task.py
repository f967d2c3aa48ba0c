"""The task behind both proxies: an application, an authentication server and error pages.

Usage: task.py LOG PEM. It appends each request to LOG before it answers. The header X-Reply selects the response.
"""

import gzip
import json
import socketserver
import ssl
import sys
import threading
import zlib

from wire import encode_chunks, encode_head, read_body, read_headers, read_line

APP_PORTS = [8000, 8001, 8002, 8003]
TLS_PORT, AUTH_PORT, PAGES_PORT = 8443, 9000, 9001
TEXT = ("Content-Type", "text/plain")
CHUNKED = ("Transfer-Encoding", "chunked")
PAGE = b"<html>" + b"a line of text\n" * 400


def reply(status=200, headers=(TEXT,), body=b"hello", interim=b"", trailers=()):
    """Returns the head and the body, as they are sent."""
    if CHUNKED in headers:
        body = encode_chunks(body, trailers)
    elif status not in (204, 304) and ("Connection", "close") not in headers:
        headers = [*headers, ("Content-Length", len(body))]
    return interim + encode_head(f"HTTP/1.1 {status} Status", [("X-From-Task", "yes"), *headers]), body


REPLIES = {
    "small": reply(),
    "empty": reply(body=b""),
    "medium": reply(body=PAGE[:500]),
    "page": reply(headers=[("Content-Type", "text/html; charset=utf-8")], body=PAGE),
    "json": reply(headers=[("Content-Type", "application/json")], body=PAGE),
    "image": reply(headers=[("Content-Type", "image/png")], body=PAGE),
    "events": reply(headers=[("Content-Type", "text/event-stream"), CHUNKED], body=PAGE),
    "untyped": reply(headers=[], body=PAGE),
    "large": reply(body=PAGE * 30),
    "tagged": reply(headers=[TEXT, ("ETag", '"1"'), ("Accept-Ranges", "bytes"), ("Vary", "Cookie")], body=PAGE),
    "gzipped": reply(headers=[TEXT, ("Content-Encoding", "gzip")], body=gzip.compress(PAGE, mtime=0)),
    "range": reply(206, [TEXT, ("Content-Range", "bytes 0-1999/9000")], PAGE[:2000]),
    "chunked": reply(headers=[TEXT, CHUNKED], body=PAGE),
    "trailers": reply(headers=[TEXT, CHUNKED, ("Trailer", "X-Sum")], body=PAGE, trailers=[("X-Sum", "1")]),
    "until-close": reply(headers=[TEXT, ("Connection", "close")], body=PAGE),
    "cookies": reply(headers=[TEXT, ("Set-Cookie", "a=1"), ("Set-Cookie", "renewed=task; Path=/")]),
    "own-policy": reply(
        headers=[TEXT, ("Server", "app"), ("X-Frame-Options", "SAMEORIGIN"), ("Access-Control-Allow-Origin", "null")]
    ),
    "hop-by-hop": reply(headers=[TEXT, ("Connection", "X-Hop"), ("X-Hop", "1"), ("Keep-Alive", "timeout=5")]),
    "space-before-colon": reply(headers=[TEXT, ("X-Spaced ", "1")]),
    "folded": reply(headers=[TEXT, ("X-Folded", "1\r\n 2")]),
    "latin-1": reply(headers=[TEXT, ("X-Name", "caf\xe9"), ("X-Empty", "")]),
    "many-headers": reply(headers=[TEXT, *(("X-Many", number) for number in range(120))]),
    "102": reply(interim=encode_head("HTTP/1.1 102 Processing", []) * 2),
    "103": reply(interim=encode_head("HTTP/1.1 103 Early Hints", [("Link", "</a.css>; rel=preload")])),
    "204": reply(204, [], b""),
    "302": reply(302, [TEXT, ("Location", "/elsewhere")]),
    "304": reply(304, [("ETag", '"1"')], b""),
    **{str(status): reply(status) for status in (404, 500, 503)},
}


def authenticate(headers):
    session = headers.get("cookie", "")
    cookies = [("Set-Cookie", "renewed=auth"), ("Set-Cookie", "private=1")]
    if "session=valid" in session:
        return reply(headers=[("X-User", "alice"), ("X-Auth-Group", "a"), ("X-Auth-Group", "b"), *cookies])
    if "session=guest" in session or headers.get("x-forwarded-uri", "").startswith("/public"):
        return reply(204, [], b"")
    if "session=expired" in session:
        return reply(302, [TEXT, ("Location", "https://login.internal/"), *cookies])
    if "session=new" in session:
        return reply(302, [TEXT, ("Location", "/login")])
    return reply(401, [TEXT, ("WWW-Authenticate", "Bearer")], b"sign in")


def digest(body):
    return body.decode("latin-1") if len(body) < 400 else f"{len(body)} bytes, CRC {zlib.crc32(body)}"


class Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        try:
            while self.serve_request(self.server.server_address[1]):
                pass
        except (EOFError, ConnectionError, ssl.SSLError):
            pass

    def serve_request(self, port):
        """Returns whether the connection stays open."""
        method, target, _ = read_line(self.rfile).split(" ")
        lines = read_headers(self.rfile)
        headers = dict(lines)
        role = {AUTH_PORT: "auth", PAGES_PORT: "pages"}.get(port, "task")

        def record(**fields):
            with open(sys.argv[1], "ab", buffering=0) as log:
                log.write(json.dumps([headers.get("x-case"), role, fields]).encode() + b"\n")

        # A request counts as admitted even if its body never arrives.
        record(port=port, method=method, target=target, headers=lines)
        if headers.get("expect") == "100-continue":
            if role == "task" and headers.get("x-reply") == "refusal":
                self.wfile.write(b"".join(reply(417, [TEXT, ("Connection", "close"), ("Content-Length", 5)])))
                return False
            self.wfile.write(encode_head("HTTP/1.1 100 Continue", []))
        body, trailers = read_body(self.rfile, headers, until_close=False)
        record(body=digest(body), trailers=trailers)
        if role == "auth":
            head, body = authenticate(headers)
        elif role == "pages":
            head, body = reply(headers=[("Content-Type", "text/html"), ("X-Page", "1")], body=target.encode("latin-1"))
        elif headers.get("upgrade") == "websocket":
            self.wfile.write(encode_head("HTTP/1.1 101 Upgrade", [("Connection", "Upgrade"), ("Upgrade", "websocket")]))
            self.wfile.write(self.rfile.readline())
            return False
        else:
            head, body = REPLIES[headers.get("x-reply", "small")]
        self.wfile.write(head if method == "HEAD" else head + body)
        return b"Connection: close" not in head


def serve(port):
    server = socketserver.ThreadingTCPServer(("0.0.0.0", port), Handler)
    if port == TLS_PORT:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(sys.argv[2])
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever).start()


if __name__ == "__main__":
    # The first port opens last: the test waits for it.
    for number in [AUTH_PORT, PAGES_PORT, TLS_PORT, *reversed(APP_PORTS)]:
        serve(number)
    threading.Event().wait()
