"""A Socket.IO server, and with arguments ten clients. Both use long polling, which needs sticky sessions."""

import os
import socketserver
import sys
import time
from wsgiref.simple_server import WSGIServer, make_server

import socketio


class ThreadingServer(socketserver.ThreadingMixIn, WSGIServer):
    daemon_threads = True
    request_queue_size = 64


def serve() -> None:
    server = socketio.Server(async_mode="threading", ping_interval=2, allow_upgrades=False)
    server.on("who", lambda sid: os.environ["BELLOWS_REPLICA"])
    make_server("", 8080, socketio.WSGIApp(server), ThreadingServer).serve_forever()


def ask(client: socketio.Client) -> str:
    """Returns the session and its replica. It waits for a client that has to connect again."""
    deadline = time.monotonic() + 50
    while True:
        try:
            replica = client.call("who", timeout=5)
            return f"{client.get_sid()}@{replica}"
        except socketio.exceptions.SocketIOError:
            if time.monotonic() > deadline:
                raise
            client.sleep(0.2)


def answer_each_line(nodes: list[str]) -> None:
    clients = [socketio.Client(reconnection_delay_max=1) for _ in range(10)]
    for number, client in enumerate(clients):
        client.connect(f"http://{nodes[number % len(nodes)]}", transports=["polling"], wait_timeout=20)
    for _ in sys.stdin:
        print(*map(ask, clients), flush=True)
    os._exit(0)


if len(sys.argv) > 1:
    answer_each_line(sys.argv[1:])
else:
    serve()
