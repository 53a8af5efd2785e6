"""Counts visits in PostgreSQL."""
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2

USER, PASSWORD = Path("/run/secrets/db-login").read_text().strip().split(":", 1)


class Visits(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        with closing(psycopg2.connect(host="db", dbname="postgres", user=USER, password=PASSWORD)) as db:
            with db, db.cursor() as cursor:
                cursor.execute("insert into visits default values; select count(*) from visits")
                body = f"{cursor.fetchone()[0]} visits\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("", 8080), Visits).serve_forever()
