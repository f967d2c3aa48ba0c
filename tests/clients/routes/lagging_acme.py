"""A front for pebble that behaves like lagging replicas: the first request for each new object fails.

Usage: lagging_acme.py ROOTS ADDRESS PEBBLE_DIRECTORY. It listens on port 14001, and appends events to PEBBLE_DIRECTORY/front.
"""

import base64
import http.client
import http.server
import json
import os
import ssl
import sys
import time

_, _, ADDRESS, DIRECTORY = sys.argv
events = open(f"{DIRECTORY}/front", "a", buffering=1)
seen = set()
# By account: the end of the Retry-After of its finalisation.
not_before = {}


class Front(http.server.BaseHTTPRequestHandler):
    def handle_request(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        kind = self.path.split("/")[1]
        signed = json.loads(base64.urlsafe_b64decode(json.loads(body)["protected"] + "==")) if body else {}
        account = signed.get("kid")
        print(kind, file=events)
        if time.monotonic() < not_before.get(account, 0):
            print("too-early", file=events)
        if account and account not in seen:
            return self.lag(account, 400, "accountDoesNotExist")
        if kind in ("my-order", "authZ", "certZ") and self.path not in seen:
            return self.lag(self.path, 404, "malformed")
        status, headers, body = self.forward(self.command, self.path.removeprefix("/staging"), body)
        if kind == "finalize-order":
            not_before[account] = time.monotonic() + 1
            headers.append(("Retry-After", "1"))
        self.respond(status, headers, body)

    do_GET = do_HEAD = do_POST = handle_request

    def forward(self, method, path, body):
        context = ssl.create_default_context(cafile=f"{DIRECTORY}/root.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        connection = http.client.HTTPSConnection(ADDRESS, 14000, context=context)
        headers = {name: value for name, value in self.headers.items() if name.lower() != "content-length"}
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        headers = [it for it in response.getheaders() if it[0] in ("Content-Type", "Location", "Replay-Nonce")]
        return response.status, headers, response.read()

    def lag(self, key, status, kind):
        seen.add(key)
        print("lagged", file=events)
        _, headers, _ = self.forward("HEAD", "/nonce-plz", None)
        self.respond(status, headers, json.dumps({"type": f"urn:ietf:params:acme:error:{kind}"}).encode())

    def respond(self, status, headers, body):
        self.send_response_only(status)
        for name, value in headers + [("Content-Length", len(body))]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


server = http.server.ThreadingHTTPServer((ADDRESS, 14001), Front)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(f"{DIRECTORY}/api.pem")
server.socket = tls.wrap_socket(server.socket, server_side=True)
print("listening", flush=True)
# A failed test does not stop this process.
server.timeout, test = 1, os.getppid()
while os.getppid() == test and os.path.exists(DIRECTORY):
    server.handle_request()
