"""Stands in front of an ACME authority, and disturbs the first requests of each kind.

Usage: busy_authority.py PORT AUTHORITY CERTIFICATE KEY
"""

import collections
import http.client
import http.server
import ssl
import sys

port, authority, certificate, key = sys.argv[1:]
seen = collections.Counter()
# By the first part of the path. Other kinds are busy once.
FAULTS = {"finalize-order": ["busy", "lost"], "certZ": ["busy after its nonce", "error"]}


class Front(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        kind = self.path.split("/")[1]
        fault = dict(enumerate(FAULTS.get(kind, ["busy"]))).get(seen[kind])
        seen[kind] += 1
        if fault == "busy":
            return self.answer(429 if kind == "order-plz" else 503, [("Retry-After", "1")], b"")
        if fault == "error":
            return self.answer(502, [], b"<h1>Bad Gateway</h1>")

        connection = http.client.HTTPSConnection(authority, context=ssl._create_unverified_context())
        connection.request(self.command, self.path, body, dict(self.headers))
        response = connection.getresponse()
        if fault == "busy after its nonce":
            self.answer(503, [("Retry-After", "1")], b"")
        elif fault == "lost" and response.status != 200:
            # The authority rejects some nonces at random. The next attempt is lost instead.
            seen[kind] -= 1
            self.answer(response.status, response.getheaders(), response.read())
        elif fault != "lost":
            self.answer(response.status, response.getheaders(), response.read())

    do_POST = do_HEAD = do_GET

    def answer(self, status, fields, body):
        self.send_response(status)
        for name, value in fields:
            if name.lower() not in ("content-length", "transfer-encoding", "date"):
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


server = http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), Front)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(certificate, key)
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
