"""A gRPC server on port 9000 or, with the arguments ROOTS HOST ADDRESS, its client. Messages are plain bytes."""

import concurrent.futures
import itertools
import pathlib
import queue
import sys

import grpc


def unary(request, context):
    if not request:
        context.abort(grpc.StatusCode.INVALID_ARGUMENT, "empty request")
    context.set_trailing_metadata([("length", str(len(request)))])
    return request


def serve():
    counter = itertools.count()
    methods = {
        "Count": grpc.unary_unary_rpc_method_handler(lambda request, _: b"%d %s" % (next(counter), request)),
        "Unary": grpc.unary_unary_rpc_method_handler(unary),
        "Split": grpc.unary_stream_rpc_method_handler(lambda request, _: iter(request.split())),
        "Join": grpc.stream_unary_rpc_method_handler(lambda requests, _: b" ".join(requests)),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, _: (request.upper() for request in requests)),
    }
    # The server sends GOAWAY several times a second, and refuses streams above its limit.
    options = [("grpc.max_connection_age_ms", 200), ("grpc.max_concurrent_streams", 4)]
    handlers = [grpc.method_handlers_generic_handler("Echo", methods)]
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(4), handlers, options=options)
    server.add_insecure_port("0.0.0.0:9000")
    server.start()
    print("listening", flush=True)
    server.wait_for_termination()


def call(roots, host, address):
    credentials = grpc.ssl_channel_credentials(pathlib.Path(roots).read_bytes())
    options = [("grpc.ssl_target_name_override", host), ("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
    channel = grpc.secure_channel(f"ipv4:{address}:443", credentials, options)
    large = b"x" * 3_000_000
    response, details = channel.unary_unary("/Echo/Unary").with_call(large, timeout=60)
    assert response == large and dict(details.trailing_metadata())["length"] == "3000000"
    error = channel.unary_unary("/Echo/Unary").future(b"", timeout=60).exception()
    assert (error.code(), error.details()) == (grpc.StatusCode.INVALID_ARGUMENT, "empty request"), error
    assert list(channel.unary_stream("/Echo/Split")(b"a b c", timeout=60)) == [b"a", b"b", b"c"]
    assert channel.stream_unary("/Echo/Join")(iter([b"a", b"b"]), timeout=60) == b"a b"
    # Each message waits for the previous reply, so neither direction may be buffered.
    outgoing = queue.Queue()
    replies = channel.stream_stream("/Echo/Chat")(iter(outgoing.get, None), timeout=60)
    for message in [b"one", b"two", b"three"]:
        outgoing.put(message)
        assert next(replies) == message.upper()
    outgoing.put(None)
    assert list(replies) == [] and replies.code() == grpc.StatusCode.OK
    # Each call is processed exactly once, so the numbers have no gap.
    requests = [b"%d" % index * 100 for index in range(2000)]
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        counted = list(pool.map(lambda request: channel.unary_unary("/Echo/Count")(request, timeout=60).split(), requests))
    numbers = [int(number) for number, _ in counted]
    assert [echo for _, echo in counted] == requests and max(numbers) - min(numbers) == len(requests) - 1
    print("ok")


if sys.argv[1:]:
    call(*sys.argv[1:])
else:
    serve()
