"""keep_alive_client.py ROOTS HOST ADDRESS: sends POSTs over a kept connection for three seconds.

Unlike curl, it sends no request again, so a connection that ends without `Connection: close` is an error.
"""

import http.client
import socket
import ssl
import sys
import time

roots, host, address = sys.argv[1:]
context = ssl.create_default_context(cafile=roots)


class Connection(http.client.HTTPConnection):
    def connect(self):
        self.sock = context.wrap_socket(socket.create_connection((address, 443), 60), server_hostname=host)


connection = Connection(host)
for _ in range(60):
    connection.request("POST", "/", b"order")
    response = connection.getresponse()
    body = response.read()
    assert response.status == 200, (response.status, body)
    time.sleep(0.05)
