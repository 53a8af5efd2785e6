"""Mocks of cloud APIs on the loopback address: mocks.py ec2|hetzner|metadata PORT FOLDER.

Files in FOLDER:
  requests   gets one line of JSON for each request
  faults     a list of {on, status, code, is_done}; each fails the next such request, which takes effect anyway with `is_done`
  KEY.sh     gets the user data of a new server
"""

import base64
import json
import re
import sys
import threading
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

KIND, PORT, FOLDER = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
MOTO = "http://127.0.0.1:5000/"
LOCK = threading.Lock()


def take_fault(action):
    path = FOLDER / "faults"
    faults = json.loads(path.read_text()) if path.exists() else []
    fault = next((fault for fault in faults if fault["on"] == action), None)
    if fault:
        faults.remove(fault)
        path.write_text(json.dumps(faults))
    return fault


def save(name, text):
    (FOLDER / "new").write_text(text)
    (FOLDER / "new").rename(FOLDER / name)


class Ec2:
    """Passes requests on to moto, which has no shortages and rate limits of its own."""

    content_type = "text/xml"

    def parse(self, request, body):
        fields = dict(parse_qsl(body))
        return fields["Action"], fields

    def error(self, status, code):
        return status, f"<Response><Errors><Error><Code>{code}</Code><Message>{code}.</Message></Error></Errors></Response>"

    def answer(self, request, action, fields):
        # EC2 may return fewer results than were asked for.
        if "MaxResults" in fields:
            fields = {**fields, "MaxResults": "1"}
        headers = {name: request.headers[name] for name in ("Authorization", "Content-Type")}
        try:
            response = urllib.request.urlopen(urllib.request.Request(MOTO, urlencode(fields).encode(), headers))
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        if action == "RunInstances":
            save(fields["ClientToken"] + ".sh", base64.b64decode(fields["UserData"]).decode())
        return 200, response.read().decode()


class Hetzner:
    content_type = "application/json"
    label_value = re.compile(r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?")
    action = {"id": 1, "status": "success", "progress": 100, "resources": []}

    def __init__(self):
        initial = FOLDER / "servers"
        self.servers = json.loads(initial.read_text()) if initial.exists() else []
        self.last_id = 1000

    def parse(self, request, body):
        url = urlsplit(request.path)
        action = f"{request.command} {re.sub('/[0-9]+', '/ID', url.path)}"
        return action, json.loads(body) if body else dict(parse_qsl(url.query))

    def error(self, status, code):
        return status, json.dumps({"error": {"code": code, "message": code.replace("_", " "), "details": {}}})

    def answer(self, request, action, fields):
        if request.headers["Authorization"] != "Bearer " + "t" * 64:
            return self.error(401, "unauthorized")
        if action == "POST /servers":
            return self.create(fields)
        if action == "GET /servers":
            return self.list(fields)
        if action.endswith(" /servers/ID"):
            server = next((one for one in self.servers if request.path.endswith(f"/{one['id']}")), None)
            if not server:
                return self.error(404, "not_found")
            if request.command == "DELETE":
                self.servers.remove(server)
            return 200, json.dumps({"server": server, "action": self.action})
        if action == "GET /actions/ID":
            return 200, json.dumps({"action": self.action})
        if action == "GET /actions":
            return 200, json.dumps({"actions": [self.action]})
        # Images, networks, server types, locations, keys and firewalls exist under every name.
        return 200, json.dumps({action.split("/")[1]: [{"id": 7, "name": fields.get("name"), "architecture": "x86"}]})

    def create(self, fields):
        if len(fields["user_data"]) > 32768 or not all(map(self.label_value.fullmatch, fields["labels"].values())):
            return self.error(422, "invalid_input")
        if any(server["name"] == fields["name"] for server in self.servers):
            return self.error(409, "uniqueness_error")
        self.last_id += 1
        self.servers.append({"id": self.last_id, "name": fields["name"], "labels": fields["labels"]})
        save(fields["name"] + ".sh", fields["user_data"])
        return 201, json.dumps({"server": self.servers[-1], "action": self.action, "root_password": "a-root-password"})

    def list(self, fields):
        terms = [term.split("=") for term in fields.get("label_selector", "").split(",") if term]
        found = [one for one in self.servers if all(one["labels"].get(key) == value for key, value in terms)]
        found = [one for one in found if fields.get("name", one["name"]) == one["name"]]
        page, size = int(fields.get("page", 1)), min(int(fields.get("per_page", 25)), 50)
        pagination = {"page": page, "per_page": size, "next_page": page + 1 if page * size < len(found) else None}
        if pagination["next_page"] and take_fault("between pages"):
            self.servers.remove(found[0])
        return 200, json.dumps({"servers": found[(page - 1) * size : page * size], "meta": {"pagination": pagination}})


class Metadata:
    """Version 2 of EC2's instance metadata. The file `notice` is the spot notice."""

    content_type = "text/plain"

    def parse(self, request, body):
        return f"{request.command} {request.path}", {}

    def answer(self, request, action, fields):
        if action == "PUT /latest/api/token" and request.headers["X-aws-ec2-metadata-token-ttl-seconds"]:
            return 200, "a-session"
        if request.headers["X-aws-ec2-metadata-token"] != "a-session":
            return 401, "unauthorized"
        if action == "GET /latest/meta-data/spot/instance-action" and (FOLDER / "notice").exists():
            return 200, (FOLDER / "notice").read_text()
        return 404, "not found"


API = {"ec2": Ec2, "hetzner": Hetzner, "metadata": Metadata}[KIND]()


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        action, fields = API.parse(self, self.rfile.read(int(self.headers["Content-Length"] or 0)).decode())
        with LOCK:
            fault = take_fault(action)
            if not fault or fault.get("is_done"):
                status, text = API.answer(self, action, fields)
            if fault:
                status, text = API.error(fault["status"], fault["code"])
            with open(FOLDER / "requests", "a") as log:
                log.write(json.dumps({"action": action, "fields": fields, "status": status}) + "\n")
        self.send_response(status)
        self.send_header("Content-Type", API.content_type)
        self.send_header("Content-Length", len(text.encode()))
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
print('"ready"', flush=True)
server.serve_forever()
