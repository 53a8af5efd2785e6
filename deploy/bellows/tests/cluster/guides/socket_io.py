"""A Socket.IO server, and with arguments ten clients. Both use long polling, which needs sticky sessions."""

import os
import socketserver
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from wsgiref.simple_server import WSGIServer, make_server

import socketio


class ThreadingServer(socketserver.ThreadingMixIn, WSGIServer):
    daemon_threads = True
    request_queue_size = 64


def serve() -> None:
    server = socketio.Server(async_mode="threading", ping_interval=2, allow_upgrades=False)
    server.on("who", lambda sid: os.environ["BELLOWS_REPLICA"])
    make_server("", 8080, socketio.WSGIApp(server), ThreadingServer).serve_forever()


class User:
    def __init__(self, node: str) -> None:
        # The server's image does not have it.
        import requests

        self.url = f"http://{node}"
        self.browser = requests.Session()
        self.connect()

    def connect(self) -> None:
        # The library's own reconnection does not start when a server rejects a packet of an unknown session.
        self.client = socketio.Client(reconnection=False, http_session=self.browser)
        self.client.connect(self.url, transports=["polling"], wait_timeout=20)

    def ask(self) -> str:
        """Returns the session and its replica. After a lost session, it connects once more, with its old cookie."""
        try:
            replica = self.client.call("who", timeout=5)
        except socketio.exceptions.SocketIOError:
            self.connect()
            replica = self.client.call("who", timeout=5)
        return f"{self.client.get_sid()}@{replica}"


def answer_each_line(nodes: list[str]) -> None:
    users = [User(nodes[number % len(nodes)]) for number in range(10)]
    with ThreadPoolExecutor(len(users)) as pool:
        for _ in sys.stdin:
            print(*pool.map(User.ask, users), flush=True)


def run_clients(nodes: list[str]) -> None:
    """Ends the process, because the clients' threads would keep it alive."""
    try:
        answer_each_line(nodes)
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if len(sys.argv) > 1:
    run_clients(sys.argv[1:])
else:
    serve()
