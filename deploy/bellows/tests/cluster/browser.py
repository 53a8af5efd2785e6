"""Opens every view and uses every action of the dashboard in Chromium. Started by dashboard.rs.

With BELLOWS_AXE set to the path of axe.min.js (npm package axe-core), it also checks the rules of WCAG AA.
"""
import base64
import json
import os
import re
import subprocess
import time
import urllib.request
from pathlib import Path

BASE = "http://" + os.environ["DASHBOARD"].removeprefix("http://").rstrip("/")
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
ENTER, DOWN = "\ue007", "\ue015"
WEB = "/app?name=default/web"
AXE = """; return axe.run({runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"]})
    .then(result => result.violations.map(rule => [rule.id, rule.nodes[0].html, rule.nodes[0].failureSummary]))"""


def bellows(*words: str) -> str:
    return subprocess.check_output([os.environ["BELLOWS"], "-o", "json", *words], text=True)


class Browser:
    """A WebDriver session."""

    def __init__(self, port: str) -> None:
        self.url = f"http://127.0.0.1:{port}/session"
        flags = ["--headless", "--disable-dev-shm-usage", "--no-proxy-server", "--window-size=1280,1500"]
        flags += ["--no-sandbox"] if os.geteuid() == 0 else []
        wanted = {"goog:chromeOptions": {"args": flags}, "timeouts": {"implicit": 5_000}}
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
        """Waits for an element, also while the browser replaces the page."""
        end = time.monotonic() + 60
        while True:
            try:
                self.call("/element", {"using": "xpath", "value": xpath})
                return
            except AssertionError:
                if time.monotonic() > end:
                    raise

    def script(self, script: str):
        return self.call("/execute/sync", {"script": script, "args": []})

    def press(self, keys: str) -> None:
        actions = [{"type": kind, "value": key} for key in keys for kind in ["keyDown", "keyUp"]]
        self.call("/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def resize(self, width: int) -> None:
        size = {"width": width, "height": 1800, "deviceScaleFactor": 1, "mobile": False}
        self.call("/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": size})

    def follow(self, link: str) -> None:
        self.wait_for(f"//a[.='{link}']")
        self.call("/url", {"url": self.script(f"return [...document.links].find(link => link.text == '{link}').href")})

    def act(self, path: str, action: str, prepare: str = "") -> None:
        self.open(path)
        self.follow(action)
        self.wait_for("//form[@id='confirm']")
        self.script(prepare + "; document.querySelector('#confirm button').click()")
        self.wait_for(f"//p[contains(., 'Accepted: {action}')]")


def check_view(browser: Browser, path: str) -> None:
    browser.open(path)
    browser.wait_for("//*[@id='status'][.='live']")
    assert browser.script("return !document.getElementById('markup')"), path
    browser.script("document.getElementById('pause').click()")
    for width, theme in [(320, "dark"), (1280, "light")]:
        browser.resize(width)
        browser.script("document.getElementById('theme').click()")
        assert browser.script("return getComputedStyle(document.body).colorScheme") == theme
        name = path[1:].split("?")[0] or "start"
        Path(os.environ["ARTEFACTS"], f"dashboard-{name}-{theme}.png").write_bytes(base64.b64decode(browser.call("/screenshot")))
        assert browser.script("return document.documentElement.scrollWidth") <= width, f"{path} is too wide"
        if axe := os.environ.get("BELLOWS_AXE"):
            violations = browser.script(Path(axe).read_text() + AXE)
            assert not violations, (path, theme, violations)


def check_lists(browser: Browser) -> None:
    browser.open("/apps")
    browser.wait_for("//tbody/tr[1][contains(., 'trouble')]")
    for first in ["api", "web"]:
        browser.follow("App")
        browser.wait_for(f"//tbody/tr[1]/td[.='{first}']")
    browser.script("document.querySelector('tbody a').focus()")
    browser.press(DOWN + ENTER)
    browser.wait_for("//h1[.='App default/released']")
    browser.open("/apps")
    browser.press("/deaf" + ENTER)
    browser.wait_for("//tbody[count(tr)=1]//a[.='deaf']")


def check_that_updates_keep_a_selection(browser: Browser) -> None:
    browser.open("/apps?q=web")
    browser.script("getSelection().selectAllChildren(document.querySelector('tbody a'))")
    bellows("scale", "web", "4")
    browser.wait_for("//td[.='4/4']")
    assert browser.script("return getSelection().toString()") == "web"


def check_actions(browser: Browser, node: str) -> None:
    browser.act(WEB, "scale", "document.querySelector('[name=number]').value = 3")
    bellows("wait", "web")
    assert len(json.loads(bellows("replicas", "web"))) == 3
    for path, action in [(WEB, "restart"), (WEB, "roll back"), (node, "drain"), (node, "uncordon")]:
        browser.act(path, action)
        bellows("wait", "web")
    assert "in the dashboard" in bellows("events")
    browser.open("/")
    browser.script("document.querySelector('[action=\"/logout\"] button').click()")
    browser.wait_for("//header[contains(., 'Read-only')]")


def check(browser: Browser) -> None:
    replica = json.loads(bellows("replicas", "web"))[0]
    node = f"/node?name={replica['node']}"
    browser.open(WEB)
    assert browser.script("return !document.querySelector('a[href^=\"/action\"]')"), "actions need a log-in"
    browser.call("/url", {"url": json.loads(bellows("dashboard"))["urls"][0]})
    browser.wait_for("//*[@id='needs-attention'][contains(., '<b id=markup>no database')][contains(., 'rollback released')]")
    lists = ["/apps", "/nodes", "/replicas", "/events", "/images", "/controllers", "/search?q=<b id=markup>"]
    for path in [*lists, WEB, node, f"/replica?name={replica['id']}", "/"]:
        check_view(browser, path)
    check_lists(browser)
    check_that_updates_keep_a_selection(browser)
    check_actions(browser, node)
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
