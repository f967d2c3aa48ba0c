"""A task that echoes WebSocket messages on port 8001, and serves events and takes uploads on port 8000."""

import asyncio
import hashlib
import http.server
import queue
import threading

import websockets

events = queue.Queue()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self, text):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def do_GET(self):
        if self.path != "/events":
            return self.respond("<title>streams</title>")
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        # The next event comes only when the client posts it, so a proxy that buffers blocks the test.
        event = b"first"
        while event != b"end":
            self.wfile.write(b"data: " + event + b"\n\n")
            event = events.get()

    def do_POST(self):
        events.put(self.rfile.read(int(self.headers["Content-Length"])))
        self.respond("queued")

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.respond("sha256:" + hashlib.sha256(body).hexdigest())


async def echo(connection):
    async for message in connection:
        await connection.send(message)


async def main():
    # Port 8000 opens last: the tests wait for it.
    async with websockets.serve(echo, "0.0.0.0", 8001, ping_interval=None):
        server = http.server.ThreadingHTTPServer(("0.0.0.0", 8000), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        await asyncio.Future()


asyncio.run(main())
