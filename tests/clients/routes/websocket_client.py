"""websocket_client.py ROOTS HOST ADDRESS...: exchanges messages over one WebSocket to each address until SIGTERM."""

import asyncio
import os
import signal
import ssl
import sys

import websockets

roots, host, *addresses = sys.argv[1:]


async def exchange(connections, message):
    for connection in connections:
        await connection.send(message)
        assert await asyncio.wait_for(connection.recv(), 60) == message


async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    options = {"ssl": ssl.create_default_context(cafile=roots), "server_hostname": host, "ping_interval": None, "open_timeout": 60}
    connections = [await websockets.connect(f"wss://{host}/ws", host=address, port=443, **options) for address in addresses]
    await exchange(connections, "hello")
    print("open", flush=True)
    while not stop.is_set():
        await exchange(connections, "text")
        await asyncio.sleep(0.2)
    await exchange(connections, os.urandom(300_000))
    for connection in connections:
        await connection.close()
        assert connection.close_code == 1000, connection.close_code
    print("closed normally", flush=True)


# The test shows the standard output.
sys.stderr = sys.stdout
asyncio.run(main())
