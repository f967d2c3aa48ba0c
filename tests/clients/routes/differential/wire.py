"""HTTP clients that send exactly what they are given. All text is Latin-1, so that it can hold any byte."""

import socket
import ssl
from dataclasses import dataclass, field
from functools import cache

import h2.config
import h2.connection
import h2.events
from hpack import HeaderTuple, NeverIndexedHeaderTuple

TIMEOUT = 15


@dataclass
class Response:
    # 0 if the proxy closed the connection or reset the stream instead.
    status: int = 0
    headers: list = field(default_factory=list)
    body: bytes = b""
    trailers: list = field(default_factory=list)
    interim: list = field(default_factory=list)
    is_complete: bool = False


def encode_head(line, headers):
    return "".join([line, "\r\n", *(f"{name}: {value}\r\n" for name, value in headers), "\r\n"]).encode("latin-1")


def encode_chunks(body, trailers=()):
    chunks = (body[start : start + 4000] for start in range(0, len(body), 4000))
    return b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks) + encode_head("0", trailers)


def read_line(stream):
    line = stream.readline()
    if not line.endswith(b"\n"):
        raise EOFError
    return line.decode("latin-1").rstrip("\r\n")


def read_headers(stream):
    lines = (line.partition(":") for line in iter(lambda: read_line(stream), ""))
    return [(name.lower(), value.strip(" \t")) for name, _, value in lines]


def read_exactly(stream, size):
    data = stream.read(size)
    if len(data) < size:
        raise EOFError
    return data


def read_body(stream, headers, until_close):
    """Returns the body and the trailers."""
    if "transfer-encoding" in headers:
        body = b""
        while size := int(read_line(stream), 16):
            body += read_exactly(stream, size + 2)[:-2]
        return body, read_headers(stream)
    if "content-length" in headers:
        return read_exactly(stream, int(headers["content-length"])), []
    return stream.read() if until_close else b"", []


@cache
def tls_context(protocol):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    return context


def send(case, address, ports):
    """Sends one request on a new connection. `ports` are those for HTTP and HTTPS."""
    response = Response()
    connection = socket.create_connection((address, ports[case.is_tls]), TIMEOUT, (case.peer, 0))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        if case.is_tls:
            context = tls_context("h2" if case.protocol == "h2" else "http/1.1")
            connection = context.wrap_socket(connection, server_hostname=case.server_name)
        (exchange_http2 if case.protocol == "h2" else exchange_http1)(connection, case, response)
    except (EOFError, ConnectionError, TimeoutError, ssl.SSLError):
        response.is_complete = False
    finally:
        connection.close()
    return response


def write(connection, data):
    """A server may answer and close before it has read everything. Its response can still be read."""
    try:
        connection.sendall(data)
    except (ConnectionError, ssl.SSLError):
        pass


def exchange_http1(connection, case, response):
    headers, body = [("Host", case.host), *case.headers], case.body or b""
    if case.is_chunked:
        headers.append(("Transfer-Encoding", "chunked"))
        body = encode_chunks(body, case.trailers)
    elif case.body is not None:
        headers.append(("Content-Length", len(body)))
    head = encode_head(f"{case.method} {case.origin}{case.path}{case.query} {case.version}", headers)
    is_waiting = case.header("expect") == "100-continue"
    write(connection, head if is_waiting else head + body)
    with connection.makefile("rb") as stream:
        while True:
            status, headers = int(read_line(stream).split()[1]), read_headers(stream)
            if status >= 200 or status == 101:
                break
            response.interim.append((status, headers))
            if status == 100 and is_waiting:
                is_waiting = False
                write(connection, body)
        response.status, response.headers = status, headers
        if status == 101:
            write(connection, b"ping\n")
            response.body = stream.readline()
        elif case.method != "HEAD" and status not in (204, 304):
            response.body, response.trailers = read_body(stream, dict(headers), until_close=True)
    response.is_complete = True


def exchange_http2(connection, case, response):
    config = h2.config.H2Configuration(
        header_encoding="latin-1", validate_outbound_headers=False, normalize_outbound_headers=False
    )
    client = h2.connection.H2Connection(config)

    def send_headers(headers, end_stream):
        kinds = {} if case.indexes_target else {":path": NeverIndexedHeaderTuple}
        encoded = [kinds.get(name, HeaderTuple)(name.lower(), value.encode("latin-1")) for name, value in headers]
        client.send_headers(1, encoded, end_stream)

    def send_body():
        # Every body fits into the initial window.
        for start in range(0, len(case.body), 4000):
            client.send_data(1, case.body[start : start + 4000])
        if case.trailers:
            send_headers(case.trailers, True)
        else:
            client.end_stream(1)

    client.initiate_connection()
    client.increment_flow_control_window(1 << 20)
    pseudo = {":method": case.method, ":scheme": "https", ":authority": case.host, ":path": case.path + case.query}
    length = [] if case.body is None or case.is_chunked else [("content-length", str(len(case.body)))]
    send_headers([*pseudo.items(), *case.headers, *length], case.body is None)
    client.increment_flow_control_window(1 << 20, 1)
    is_waiting = case.header("expect") == "100-continue"
    if case.body is not None and not is_waiting:
        send_body()
    while True:
        write(connection, client.data_to_send())
        if not (data := connection.recv(1 << 16)):
            return
        for event in client.receive_data(data):
            if isinstance(event, h2.events.InformationalResponseReceived):
                response.interim.append((int(event.headers[0][1]), event.headers[1:]))
            elif isinstance(event, h2.events.ResponseReceived):
                response.status, response.headers = int(event.headers[0][1]), event.headers[1:]
            elif isinstance(event, h2.events.DataReceived):
                response.body += event.data
            elif isinstance(event, h2.events.TrailersReceived):
                response.trailers = event.headers
            elif isinstance(event, (h2.events.StreamEnded, h2.events.StreamReset, h2.events.ConnectionTerminated)):
                response.is_complete = isinstance(event, h2.events.StreamEnded)
                return
        if is_waiting and any(status == 100 for status, _ in response.interim):
            is_waiting = False
            send_body()
