"""Opens every view and uses every action of the dashboard in Chromium. Started by operators.rs."""
import base64
import json
import os
import re
import subprocess
import urllib.request
from pathlib import Path

BASE = "http://" + os.environ["DASHBOARD"].removeprefix("http://").rstrip("/")
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def bellows(*words: str) -> str:
    return subprocess.check_output([os.environ["BELLOWS"], "-o", "json", *words], text=True)


class Browser:
    """A WebDriver session."""

    def __init__(self, port: str) -> None:
        self.url = f"http://127.0.0.1:{port}/session"
        flags = ["--headless", "--no-sandbox", "--disable-dev-shm-usage", "--no-proxy-server", "--window-size=1280,1500"]
        wanted = {"goog:chromeOptions": {"args": flags}, "timeouts": {"implicit": 40_000}}
        self.url += "/" + self.call("", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]

    def call(self, path: str, body: dict | None = None, method: str | None = None):
        data = None if body is None else json.dumps(body).encode()
        try:
            return json.load(HTTP.open(urllib.request.Request(self.url + path, data, method=method), timeout=120))["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path} {body}: {error.read()[:400]}") from None

    def open(self, path: str) -> None:
        self.call("/url", {"url": BASE + path})

    def wait_for(self, xpath: str) -> None:
        self.call("/element", {"using": "xpath", "value": xpath})

    def script(self, script: str):
        return self.call("/execute/sync", {"script": script, "args": []})

    def act(self, path: str, action: str, prepare: str = "") -> None:
        self.open(path)
        self.wait_for(f"//a[.='{action}']")
        self.script(f"[...document.links].find(link => link.text == '{action}').click()")
        self.wait_for("//form[@id='confirm']")
        self.script(prepare + "; document.querySelector('#confirm button').click()")
        self.wait_for(f"//p[contains(., 'Accepted: {action}')]")


def check(browser: Browser) -> None:
    web = "/app?name=default/web"
    replica = json.loads(bellows("replicas", "web"))[0]
    node = f"/node?name={replica['node']}"
    browser.open(web)
    assert browser.script("return !document.querySelector('a[href^=\"/action\"]')"), "actions need a log-in"
    browser.call("/url", {"url": json.loads(bellows("dashboard"))["urls"][0]})
    browser.wait_for("//*[@id='needs-attention'][contains(., '<b id=markup>no database')]")
    lists = ["/", "/apps", "/nodes", "/replicas", "/events", "/images", "/controllers", "/search?q=<b id=markup>"]
    for path in [*lists, web, node, f"/replica?name={replica['id']}"]:
        browser.open(path)
        browser.wait_for("//*[@id='status'][.='live']")
        assert browser.script("return !document.getElementById('markup')"), path
        name = path[1:].split("?")[0] or "start"
        Path(os.environ["ARTEFACTS"], f"dashboard-{name}.png").write_bytes(base64.b64decode(browser.call("/screenshot")))
    browser.act(web, "scale", "document.querySelector('[name=number]').value = 3")
    bellows("wait", "web")
    assert len(json.loads(bellows("replicas", "web"))) == 3
    for path, action in [(web, "restart"), (web, "roll back"), (node, "drain"), (node, "uncordon")]:
        browser.act(path, action)
        bellows("wait", "web")
    assert "in the dashboard" in bellows("events")
    errors = [entry for entry in browser.call("/se/log", {"type": "browser"}) if entry["level"] == "SEVERE"]
    assert not errors, errors


with subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True) as driver:
    try:
        session = Browser(next(found[1] for line in driver.stdout if (found := re.search(r"successfully on port (\d+)", line))))
        try:
            check(session)
        finally:
            session.call("", method="DELETE")
    finally:
        driver.terminate()
